//! The differences between MariaDB and MySQL: how to initialize their data directories, and where their files are.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{ADMIN, ADMIN_PASSWORD, MARIADB_CLIENT, MARIADB_INSTALL, MARIADBD, MYSQL_CLIENT, MYSQLD};
use crate::needs::Program;
use crate::servers::template;
use crate::{process, user};

/// MariaDB or MySQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flavour {
    /// MariaDB from Debian.
    MariaDb,
    /// MySQL from conda-forge.
    MySql,
}

/// The programs of a flavour.
#[derive(Debug, Clone)]
pub(super) struct Programs {
    pub(super) flavour: Flavour,
    server: PathBuf,
    client: PathBuf,
    /// The program that creates the data directory, if that is not the server itself.
    install: Option<PathBuf>,
}

impl Programs {
    /// Finds the programs. `is_oldest` selects MySQL 5.7, the oldest tested version, and has no effect on MariaDB.
    pub(super) fn new(
        flavour: Flavour,
        is_oldest: bool,
        find: impl Fn(&Program) -> io::Result<PathBuf>,
    ) -> io::Result<Self> {
        let (server, client, install) = match flavour {
            Flavour::MariaDb => (MARIADBD, MARIADB_CLIENT, Some(MARIADB_INSTALL)),
            Flavour::MySql if is_oldest => (super::OLDEST_MYSQLD, super::OLDEST_CLIENT, None),
            Flavour::MySql => (MYSQLD, MYSQL_CLIENT, None),
        };
        let install = install.map(|program| find(&program)).transpose()?;
        Ok(Self { flavour, server: find(&server)?, client: find(&client)?, install })
    }

    /// Initializes the data directory `data`. The administrator has no password yet.
    pub(super) fn initialize(&self, directory: &Path, data: &Path) -> io::Result<()> {
        let mut command = match &self.install {
            Some(program) => {
                let mut command = Command::new(program);
                user::drop_privileges(&mut command, directory);
                command.args(["--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db"]);
                command.args(["--skip-name-resolve", "--innodb-log-file-size=8M"]);
                command
            }
            None => {
                let mut command = self.server(directory);
                command.args(["--initialize-insecure", "--loose-innodb-redo-log-capacity=8M"]);
                command
            }
        };
        let mut option = OsString::from("--datadir=");
        option.push(data);
        template::create(&self.server, data, || {
            process::output(command.arg(option).env("TMPDIR", directory))?;
            match self.flavour {
                // This file holds the server's UUID, which copies of the template must not share.
                Flavour::MySql => std::fs::remove_file(data.join("auto.cnf")),
                Flavour::MariaDb => Ok(()),
            }
        })
    }

    /// Returns the server command, with only the options that every start needs.
    pub(super) fn server(&self, directory: &Path) -> Command {
        let mut command = Command::new(&self.server);
        user::drop_privileges(&mut command, directory);
        // Give each server its own `TMPDIR`. At startup, a server removes all temporary tables there, even those of
        // other servers.
        command.arg("--no-defaults").env("TMPDIR", directory);
        if self.flavour == Flavour::MySql {
            // Clear this option: it defaults to a system directory, and MySQL doesn't start if that is missing.
            command.arg("--secure-file-priv=");
            // MySQL 5.7 from conda-forge needs this to find its log messages, including the one that says it is ready.
            command.arg("--lc-messages-dir").arg(self.server.with_file_name("../share/mysql"));
        }
        command
    }

    /// Returns the client command, without the current user's settings.
    pub(super) fn bare_client(&self) -> Command {
        let mut command = Command::new(&self.client);
        command.arg("--no-defaults").env_remove("MYSQL_PWD");
        command
    }

    /// Returns a command that runs statements as the administrator through the socket.
    pub(super) fn client(&self, socket: &Path, password: Option<&str>, sql: &str) -> Command {
        let mut command = self.bare_client();
        command.args(["--batch", "--skip-column-names", "--raw", "--user", ADMIN, "--execute", sql]);
        command.arg("--socket").arg(socket);
        if let Some(password) = password {
            command.env("MYSQL_PWD", password);
        }
        command
    }

    /// Returns a command that runs statements as the administrator, logging in with [`ADMIN_PASSWORD`]. It works only
    /// after that password has been set.
    pub(super) fn admin(&self, socket: &Path, sql: &str) -> Command {
        self.client(socket, Some(ADMIN_PASSWORD), sql)
    }
}
