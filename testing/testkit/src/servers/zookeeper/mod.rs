//! Starts Debian's ZooKeeper 3.8, standalone or as an ensemble of three. Most tests share servers; fault tests start
//! their own. The full tier (`cargo xtask test --full`) also runs the oldest and the newest supported version.

mod ensemble;
mod server;
mod words;

use std::io;
use std::path::{Path, PathBuf};

pub use ensemble::Ensemble;
pub use server::{SASL_PASSWORD, SASL_USER, Security, ZooKeeper};
pub use words::{Mode, ask};

use super::{Scratch, ServerKind, Started};
use crate::needs::{Package, Program};

const JAVA: Program =
    Program { command: "java", package: Package::Debian("default-jre-headless"), also_in: &["/usr/bin"] };
/// Only used to detect that the package with ZooKeeper's JARs is installed.
const SERVER: Program =
    Program { command: "zkServer.sh", package: Package::Debian("zookeeper"), also_in: &["/usr/share/zookeeper/bin"] };
/// The main JAR on Debian. Its manifest lists its dependencies, but omits the [`EXTRA_JARS`] for logging and TLS.
const MAIN_JAR: &str = "/usr/share/java/zookeeper.jar";
const EXTRA_JARS: [&str; 2] = ["/usr/share/java/slf4j-simple.jar", "/usr/share/java/netty-codec.jar"];

const OLDEST_JAR: Program = Program {
    command: "zookeeper-oldest/zookeeper.jar",
    package: Package::ZooKeeper("zookeeper-oldest"),
    also_in: &[],
};
const NEWEST_JAR: Program = Program {
    command: "zookeeper-newest/zookeeper.jar",
    package: Package::ZooKeeper("zookeeper-newest"),
    also_in: &[],
};

/// The environment variable that selects another version for all tests: `zookeeper-oldest` or `zookeeper-newest`.
pub const VERSION_VARIABLE: &str = "PILOTMAN_TEST_ZOOKEEPER";

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "zookeeper",
    about: "ZooKeeper 3.8, one server",
    programs: &[JAVA, SERVER],
    start: |scratch| start(scratch, &selected()),
};

pub(super) const OLDEST: ServerKind = ServerKind {
    name: "zookeeper-oldest",
    about: "ZooKeeper 3.5, one server",
    programs: &[JAVA, SERVER, OLDEST_JAR],
    start: |scratch| start(scratch, "zookeeper-oldest"),
};

pub(super) const NEWEST: ServerKind = ServerKind {
    name: "zookeeper-newest",
    about: "ZooKeeper from Debian unstable, one server",
    programs: &[JAVA, SERVER, NEWEST_JAR],
    start: |scratch| start(scratch, "zookeeper-newest"),
};

pub(super) const ENSEMBLE: ServerKind = ServerKind {
    name: "zookeeper-ensemble",
    about: "ZooKeeper 3.8, an ensemble of three",
    programs: &[JAVA, SERVER],
    start: |scratch| {
        let members = ensemble::launch(
            &java(&selected(), |program| scratch.program(program))?,
            scratch.path(),
            &[],
            &mut |_, _, port| port,
        )?;
        let addresses: Vec<String> = members.iter().map(ZooKeeper::address).collect();
        let processes = members.into_iter().map(ZooKeeper::into_process).collect();
        Ok(Started { urls: vec![format!("zookeeper://{}", addresses.join(","))], processes })
    },
};

/// Returns the name of the version that [`VERSION_VARIABLE`] selects. The default is `zookeeper`, Debian's version.
pub fn selected() -> String {
    std::env::var(VERSION_VARIABLE).unwrap_or_else(|_| "zookeeper".to_owned())
}

fn start(scratch: &Scratch, name: &str) -> io::Result<Started> {
    let server =
        ZooKeeper::launch(java(name, |program| scratch.program(program))?, &[], Security::Open, scratch.path())?;
    Ok(Started { urls: vec![server.url()], processes: vec![server.into_process()] })
}

/// How to run one version of ZooKeeper.
#[derive(Debug, Clone)]
struct Java {
    program: PathBuf,
    class_path: String,
    main_class: String,
}

/// Checks that the named ZooKeeper version is installed, and returns how to run it.
fn java(name: &str, find: impl Fn(&Program) -> io::Result<PathBuf>) -> io::Result<Java> {
    find(&SERVER)?;
    if !Path::new(MAIN_JAR).exists() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("{MAIN_JAR} is missing; install the package zookeeper"),
        ));
    }
    let (jars, prefix) = match name {
        "zookeeper" => (MAIN_JAR.to_owned(), ""),
        "zookeeper-oldest" => {
            // This JAR comes from Apache Flink, which ships ZooKeeper under another Java package name.
            (format!("{}:{MAIN_JAR}", find(&OLDEST_JAR)?.display()), "org.apache.flink.shaded.zookeeper3.")
        }
        "zookeeper-newest" => {
            let jar = find(&NEWEST_JAR)?;
            // The manifest refers to the system's older `zookeeper-jute.jar`. To override that, this version's own
            // copy must come first in the class path.
            (format!("{}:{}:{MAIN_JAR}", jar.with_file_name("zookeeper-jute.jar").display(), jar.display()), "")
        }
        _ => return Err(io::Error::other(format!("{VERSION_VARIABLE} names the unknown server {name}"))),
    };
    Ok(Java {
        program: find(&JAVA)?,
        class_path: format!("{jars}:{}", EXTRA_JARS.join(":")),
        main_class: format!("{prefix}org.apache.zookeeper.server.quorum.QuorumPeerMain"),
    })
}
