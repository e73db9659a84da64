//! The programs and servers that the tests of each backend need. For a new backend, add an entry to [`BACKENDS`].
//!
//! The *quick tier* is what `cargo xtask test --all-backends` runs. The *full tier* (`--full`) adds other
//! server versions and clients.

use std::env;
use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};

/// The package that contains a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Package {
    /// A Debian 12 package.
    Debian(&'static str),
    /// An npm package, with its exact version: `name@1.2.3`.
    Npm(&'static str),
    /// A conda-forge package, with the leading part of its version: `redis-server=8`. Each such package is installed in
    /// its own subdirectory of the build directory.
    Conda(&'static str),
    /// A ZooKeeper version that `servers/zookeeper/install.sh` unpacks. Its directory is next to those of the
    /// conda-forge packages.
    ZooKeeper(&'static str),
}

impl fmt::Display for Package {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Debian(name) | Self::Npm(name) | Self::Conda(name) | Self::ZooKeeper(name) => f.write_str(name),
        }
    }
}

/// The packages that replace Debian's for a user who can't run apt-get.
#[derive(Debug)]
pub struct Substitute {
    /// The Debian packages.
    pub debian: &'static [&'static str],
    /// The conda-forge package, as in [`Package::Conda`].
    pub conda: &'static str,
    /// The Homebrew formula.
    pub homebrew: &'static str,
}

/// The substitutes for the servers of the default tests.
pub const SUBSTITUTES: &[Substitute] = &[
    Substitute { debian: &["redis-server"], conda: "redis-server=7", homebrew: "redis" },
    Substitute { debian: &["postgresql", "postgresql-client"], conda: "postgresql=15", homebrew: "postgresql@15" },
];

/// A program that tests run, or a library that they load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program {
    /// The file name of the executable. For a conda-forge package, this is a path that starts with the package's
    /// directory: `redis-server-8/bin/redis-server`. For a library, it names one of the library's files, and must end
    /// in `.jar`, `.json`, `.py` or `.so`.
    pub command: &'static str,
    /// The package that contains it.
    pub package: Package,
    /// Directories to search after `PATH`, because distributions keep some servers outside of it.
    pub also_in: &'static [&'static str],
}

impl Program {
    /// Creates the entry for a program from a conda-forge package. `command` is the program's path.
    pub(crate) const fn of_conda(package: &'static str, command: &'static str) -> Self {
        Self { command, package: Package::Conda(package), also_in: &[] }
    }
}

/// The test prerequisites of one backend.
#[derive(Debug, Clone, Copy)]
pub struct BackendNeeds {
    /// The URL scheme of the backend.
    pub backend: &'static str,
    /// The workspace crates whose tests use it.
    pub crates: &'static [&'static str],
    /// Programs that the tests run themselves.
    pub programs: &'static [Program],
    /// Programs and libraries that only the full tier uses, such as clients written in other languages.
    pub full_tier_programs: &'static [Program],
    /// The names of its servers in [`crate::servers::SERVERS`].
    pub servers: &'static [&'static str],
    /// Servers that only the full tier uses: other versions and configurations.
    pub full_tier_servers: &'static [&'static str],
}

impl BackendNeeds {
    /// Returns the programs that the quick tier needs. If `full` is true, adds those of the full tier.
    pub fn programs_of(&self, full: bool) -> impl Iterator<Item = &'static Program> {
        self.programs.iter().chain(if full { self.full_tier_programs } else { &[] })
    }

    /// Returns the servers that the quick tier needs. If `full` is true, adds those of the full tier.
    pub fn servers_of(&self, full: bool) -> impl Iterator<Item = &'static str> {
        let extra = if full { self.full_tier_servers } else { &[] };
        self.servers.iter().chain(extra).copied()
    }
}

/// The `flock(1)` command. Tests check that its locks and those of the file backend exclude each other.
pub const FLOCK: Program = Program { command: "flock", package: Package::Debian("util-linux"), also_in: &[] };

/// Node.js.
pub const NODE: Program = Program { command: "node", package: Package::Debian("nodejs"), also_in: &[] };

/// The Redlock client for Node.js.
pub const NODE_REDLOCK: Program =
    Program { command: "redlock/package.json", package: Package::Npm("redlock@5.0.0-beta.2"), also_in: &[] };

const IOREDIS: Program =
    Program { command: "ioredis/package.json", package: Package::Npm("ioredis@6.2.0"), also_in: &[] };

const REDIS_PY: Program = Program {
    command: "redis/lock.py",
    package: Package::Debian("python3-redis"),
    also_in: &["/usr/lib/python3/dist-packages"],
};

/// The compiler that `java` needs to run a source file.
pub const JDK: Program = Program { command: "javac", package: Package::Debian("default-jdk-headless"), also_in: &[] };

/// The lock recipes of Apache Curator. Their dependencies are in the same directory.
pub const CURATOR: Program = Program {
    command: "curator-recipes.jar",
    package: Package::Debian("libcurator-recipes-java"),
    also_in: &["/usr/share/java"],
};

/// A preloaded library that gives one process its own hosts file.
pub const NSS_WRAPPER: Program = Program {
    command: "libnss_wrapper.so",
    package: Package::Debian("libnss-wrapper"),
    also_in: &["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"],
};

/// Fakes the wall-clock time that a server sees.
pub(crate) const FAKETIME: Program =
    Program { command: "faketime", package: Package::Debian("faketime"), also_in: &[] };

/// A connection pooler for PostgreSQL.
pub(crate) const PGBOUNCER: Program =
    Program { command: "pgbouncer", package: Package::Debian("pgbouncer"), also_in: &["/usr/sbin"] };

/// A pooler for PostgreSQL that spreads queries over a primary and its standbys.
pub const PGPOOL: Program = Program { command: "pgpool", package: Package::Debian("pgpool2"), also_in: &["/usr/sbin"] };

/// The replication library of a Galera cluster.
pub const GALERA: Program =
    Program { command: "libgalera_smm.so", package: Package::Debian("galera-4"), also_in: &["/usr/lib/galera"] };

/// The test prerequisites of all backends.
pub const BACKENDS: &[BackendNeeds] = &[
    BackendNeeds {
        backend: "memory",
        crates: &["pilotman-core", "pilotman-conformance"],
        programs: &[],
        full_tier_programs: &[],
        servers: &[],
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "file",
        crates: &["pilotman-file", "pilotman", "pilotman-cli"],
        programs: if cfg!(target_os = "linux") { &[FLOCK] } else { &[] },
        full_tier_programs: &[],
        servers: &[],
        full_tier_servers: &[],
    },
    // No server is needed: the tests use a stand-in.
    BackendNeeds {
        backend: "oracle",
        crates: &[
            "pilotman-connect",
            "pilotman-session",
            "pilotman-testkit-oracle",
            "pilotman-oracle",
            "pilotman",
            "pilotman-cli",
        ],
        programs: &[],
        full_tier_programs: &[],
        servers: &[],
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "os",
        crates: &["pilotman-os", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: &[],
        servers: &[],
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "redis",
        crates: &["pilotman-connect", "pilotman-redis", "pilotman-sqlx", "pilotman", "pilotman-cli"],
        programs: if cfg!(target_os = "linux") { &[FAKETIME, NSS_WRAPPER] } else { &[] },
        full_tier_programs: if cfg!(target_os = "linux") { &[REDIS_PY, NODE, NODE_REDLOCK, IOREDIS] } else { &[] },
        servers: if cfg!(unix) { &["redis", "redlock"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") {
            &["redis-tls", "redis-sentinel", "redis-cluster", "redis-oldest", "redis-newest", "valkey-newest"]
        } else {
            &[]
        },
    },
    BackendNeeds {
        backend: "redlock",
        crates: &["pilotman-connect", "pilotman-redis", "pilotman", "pilotman-cli"],
        programs: if cfg!(target_os = "linux") { &[FAKETIME, NSS_WRAPPER] } else { &[] },
        full_tier_programs: if cfg!(target_os = "linux") { &[NODE, NODE_REDLOCK, IOREDIS] } else { &[] },
        servers: if cfg!(unix) { &["redis", "redlock"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") { &["redis-sentinel"] } else { &[] },
    },
    BackendNeeds {
        backend: "postgres",
        crates: &[
            "pilotman-connect",
            "pilotman-session",
            "pilotman-postgres",
            "pilotman-sqlx",
            "pilotman",
            "pilotman-cli",
        ],
        programs: if cfg!(target_os = "linux") { &[PGBOUNCER] } else { &[] },
        full_tier_programs: if cfg!(target_os = "linux") { &[PGPOOL] } else { &[] },
        servers: if cfg!(unix) { &["postgres"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") {
            &["postgres-oldest", "postgres-newest", "pgbouncer"]
        } else {
            &[]
        },
    },
    // No server is needed: the tests use a stand-in. PILOTMAN_TEST_MSSQL_URL selects a real server.
    BackendNeeds {
        backend: "mssql",
        crates: &[
            "pilotman-connect",
            "pilotman-session",
            "pilotman-testkit-mssql",
            "pilotman-mssql",
            "pilotman",
            "pilotman-cli",
        ],
        programs: &[],
        full_tier_programs: &[],
        servers: &[],
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "mysql",
        crates: &[
            "pilotman-connect",
            "pilotman-session",
            "pilotman-mysql",
            "pilotman-sqlx",
            "pilotman",
            "pilotman-cli",
        ],
        programs: &[],
        full_tier_programs: if cfg!(target_os = "linux") { &[GALERA] } else { &[] },
        servers: if cfg!(target_os = "linux") { &["mariadb"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") { &["mysql", "mysql-oldest"] } else { &[] },
    },
    BackendNeeds {
        backend: "zookeeper",
        crates: &["pilotman-connect", "pilotman-zookeeper", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: if cfg!(target_os = "linux") { &[JDK, CURATOR, NSS_WRAPPER] } else { &[] },
        servers: if cfg!(target_os = "linux") { &["zookeeper"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") {
            &["zookeeper-ensemble", "zookeeper-oldest", "zookeeper-newest"]
        } else {
            &[]
        },
    },
    BackendNeeds {
        backend: "azure",
        crates: &["pilotman-connect", "pilotman-store", "pilotman-azure", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: if cfg!(target_os = "linux") { &[NSS_WRAPPER] } else { &[] },
        servers: if cfg!(target_os = "linux") { &["azurite"] } else { &[] },
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "kubernetes",
        crates: &["pilotman-store", "pilotman-kubernetes", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: &[],
        servers: if cfg!(target_os = "linux") { &["kubernetes"] } else { &[] },
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "s3",
        crates: &["pilotman-store", "pilotman-s3", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: &[],
        servers: if cfg!(target_os = "linux") { &["minio"] } else { &[] },
        full_tier_servers: &[],
    },
    BackendNeeds {
        backend: "mongodb",
        crates: &["pilotman-store", "pilotman-mongodb", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: &[],
        servers: if cfg!(target_os = "linux") { &["mongodb", "mongodb-standalone"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") { &["mongodb-oldest"] } else { &[] },
    },
    BackendNeeds {
        backend: "etcd",
        crates: &["pilotman-connect", "pilotman-etcd", "pilotman", "pilotman-cli"],
        programs: &[],
        full_tier_programs: &[],
        servers: if cfg!(target_os = "linux") { &["etcd"] } else { &[] },
        full_tier_servers: if cfg!(target_os = "linux") { &["etcd-cluster"] } else { &[] },
    },
];

/// Returns the test prerequisites of one backend.
pub fn of(backend: &str) -> Option<&'static BackendNeeds> {
    BACKENDS.iter().find(|needs| needs.backend == backend)
}

/// Finds a program in `extra`, then in `PATH`, then in the directories of [`Program::also_in`].
///
/// `extra` lists the subdirectories of the build directory in which `cargo xtask test --install` has put programs.
pub fn find(program: &Program, extra: &[PathBuf]) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    find_in(program, extra.iter().cloned().chain(env::split_paths(&path)))
}

fn find_in(program: &Program, directories: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    directories
        .chain(program.also_in.iter().map(PathBuf::from))
        .flat_map(|directory| candidates(&directory, program.command))
        .find(|candidate| is_executable(candidate) || is_library(candidate))
}

fn is_library(path: &Path) -> bool {
    matches!(path.extension().and_then(OsStr::to_str), Some("jar" | "json" | "py" | "so")) && path.is_file()
}

fn candidates(directory: &Path, command: &str) -> Vec<PathBuf> {
    let plain = directory.join(command);
    if !cfg!(windows) {
        return vec![plain];
    }
    ["exe", "cmd"].iter().map(|extension| plain.with_extension(OsStr::new(extension))).collect()
}

#[cfg(unix)]
fn is_executable(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    path.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

#[cfg(not(unix))]
fn is_executable(path: &Path) -> bool {
    path.is_file()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const PROGRAM: Program = Program { command: "prog", package: Package::Debian("prog"), also_in: &[] };

    #[test]
    fn only_executable_files_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let here = || [directory.path().to_owned()].into_iter();
        assert_eq!(find_in(&PROGRAM, here()), None);

        let file = directory.path().join("prog");
        std::fs::write(&file, "").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(find_in(&PROGRAM, here()), None, "not executable");

        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(find_in(&PROGRAM, here()), Some(file));
    }

    #[test]
    fn fallback_directories_are_searched_last() {
        let sh = Program { command: "sh", also_in: &["/bin"], ..PROGRAM };
        assert_eq!(find_in(&sh, std::iter::empty()), Some(PathBuf::from("/bin/sh")));
    }

    #[test]
    fn backend_names_are_unique_and_their_servers_exist() {
        for needs in BACKENDS {
            assert_eq!(BACKENDS.iter().filter(|other| other.backend == needs.backend).count(), 1, "{}", needs.backend);
            for server in needs.servers_of(true) {
                assert!(crate::servers::find(server).is_some(), "{} needs the unknown server {server}", needs.backend);
            }
        }
    }
}
