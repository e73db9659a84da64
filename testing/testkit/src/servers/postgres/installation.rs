//! Locates and runs the binaries of one PostgreSQL version.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{BIN_DIRECTORIES, DATABASE, LOCKER, PASSWORD, PSQL};
use crate::needs::Program;
use crate::servers::template;
use crate::{process, user};

/// The paths of one version's programs.
#[derive(Debug, Clone)]
pub(super) struct Installation {
    initdb: PathBuf,
    server: PathBuf,
    psql: PathBuf,
}

impl Installation {
    pub(super) fn new(
        find: impl Fn(&Program) -> io::Result<PathBuf>,
        initdb: &Program,
        server: &Program,
    ) -> io::Result<Self> {
        // Prefer the real binary. Debian's `psql` in `PATH` is a script that first searches for clusters. That search
        // takes much longer than running a statement.
        let psql_binary =
            BIN_DIRECTORIES.iter().map(|directory| Path::new(directory).join(PSQL.command)).find(|path| path.is_file());
        let psql = psql_binary.map_or_else(|| find(&PSQL), Ok)?;
        Ok(Self { initdb: find(initdb)?, server: find(server)?, psql })
    }

    /// Initializes the data directory `data`. The password file is written to `directory`.
    pub(super) fn initialize(&self, directory: &Path, data: &Path) -> io::Result<()> {
        let password_file = directory.join("password");
        user::write_secret(&password_file, &format!("{PASSWORD}\n"))?;
        let mut command = self.command(&self.initdb, directory);
        command.arg("-D").arg(data).args([
            "-U",
            LOCKER,
            "-A",
            "scram-sha-256",
            "-E",
            "UTF8",
            "--locale=C",
            "--no-sync",
        ]);
        template::create(&self.server, data, || process::output(command.arg("--pwfile").arg(password_file)).map(drop))
    }

    /// Returns the server command, without its options.
    pub(super) fn server(&self, directory: &Path) -> Command {
        self.command(&self.server, directory)
    }

    /// Returns a command that runs this version's `pg_basebackup`. A newer `pg_basebackup` would write connection
    /// options that a standby of this version rejects.
    pub(super) fn base_backup(&self, directory: &Path) -> io::Result<Command> {
        Ok(self.command(&self.server.canonicalize()?.with_file_name(super::BASEBACKUP.command), directory))
    }

    /// Returns a command that runs statements as the superuser through the socket in `directory`.
    pub(super) fn psql(&self, directory: &Path, port: u16, sql: &str) -> Command {
        let mut command = Command::new(&self.psql);
        // `-X` ignores the current user's `.psqlrc`.
        command.args(["-X", "-A", "-t", "-q", "-v", "ON_ERROR_STOP=1", "-c", sql]);
        set_connection_options(&mut command, directory, port);
        command.args(["-d", DATABASE]);
        command
    }

    fn command(&self, program: &Path, directory: &Path) -> Command {
        let mut command = Command::new(program);
        user::drop_privileges(&mut command, directory);
        // On macOS, the server refuses to start without a valid locale.
        command.env("LC_ALL", "C");
        command
    }
}

/// Sets up a client to connect through the socket in `directory`, bypassing TLS and the host rules of `pg_hba.conf`.
pub(super) fn set_connection_options(command: &mut Command, directory: &Path, port: u16) {
    for (name, _) in std::env::vars_os() {
        // Remove settings of the current user, such as PGOPTIONS.
        if name.to_string_lossy().starts_with("PG") {
            command.env_remove(name);
        }
    }
    command.arg("-h").arg(directory).args(["-p", &port.to_string(), "-U", LOCKER]).env("PGPASSWORD", PASSWORD);
}
