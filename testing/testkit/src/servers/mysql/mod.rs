//! Starts MariaDB and MySQL. Most tests share one server; fault tests start their own.
//!
//! If the tests run as root, the servers run as the user `nobody`, because they refuse to run as root.

mod flavour;
mod galera;
mod group;
mod server;

use std::io;

pub use flavour::Flavour;
pub use server::{Encryption, MySql};

use super::{Scratch, ServerKind, Started};
use crate::needs::{Package, Program};
use flavour::Programs;

/// The user in all URLs. Like a typical application user, it has all permissions in the database [`DATABASE`], and none
/// elsewhere.
pub const LOCKER: &str = "locker";
/// The password of [`LOCKER`].
pub const PASSWORD: &str = "pw-locker";
/// The database in all URLs. It starts empty.
pub const DATABASE: &str = "locks";
/// The user with all permissions. It can connect through the Unix socket and from 127.0.0.1.
pub const ADMIN: &str = "root";
/// The password of [`ADMIN`].
pub const ADMIN_PASSWORD: &str = "pw-admin";
/// Set this environment variable to `mysql-oldest` to make [`MySql`] start MySQL 5.7 for [`Flavour::MySql`].
pub const VERSION_ENV_VAR: &str = "PILOTMAN_TEST_MYSQL_VERSION";

const MARIADBD: Program =
    Program { command: "mariadbd", package: Package::Debian("mariadb-server-core"), also_in: &["/usr/sbin"] };
const MARIADB_INSTALL: Program =
    Program { command: "mariadb-install-db", package: Package::Debian("mariadb-server-core"), also_in: &[] };
const MARIADB_CLIENT: Program =
    Program { command: "mariadb", package: Package::Debian("mariadb-client-core"), also_in: &[] };
/// MySQL comes from conda-forge, because no Debian release contains it.
const MYSQLD: Program = Program::of_conda("mysql=9", "mysql-9/bin/mysqld");
const MYSQL_CLIENT: Program = Program::of_conda("mysql=9", "mysql-9/bin/mysql");
const OLDEST_MYSQLD: Program = Program::of_conda("mysql=5.7", "mysql-5.7/bin/mysqld");
const OLDEST_CLIENT: Program = Program::of_conda("mysql=5.7", "mysql-5.7/bin/mysql");

pub(super) const MARIADB: ServerKind = ServerKind {
    name: "mariadb",
    about: "MariaDB 10.11, one server",
    programs: &[MARIADBD, MARIADB_INSTALL, MARIADB_CLIENT],
    start: |scratch| start_one(scratch, Flavour::MariaDb, false),
};
pub(super) const MYSQL: ServerKind = ServerKind {
    name: "mysql",
    about: "MySQL 9, one server",
    programs: &[MYSQLD, MYSQL_CLIENT],
    start: |scratch| start_one(scratch, Flavour::MySql, false),
};
pub(super) const OLDEST: ServerKind = ServerKind {
    name: "mysql-oldest",
    about: "MySQL 5.7, one server",
    programs: &[OLDEST_MYSQLD, OLDEST_CLIENT],
    start: |scratch| start_one(scratch, Flavour::MySql, true),
};

fn start_one(scratch: &Scratch, flavour: Flavour, is_oldest: bool) -> io::Result<Started> {
    let programs = Programs::new(flavour, is_oldest, |program| scratch.program(program))?;
    let server = MySql::launch(programs, Encryption::Optional, &[], scratch.path(), None)?;
    Ok(Started { urls: vec![server.url()], processes: vec![server.into_process()] })
}
