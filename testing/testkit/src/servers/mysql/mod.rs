//! Starts MariaDB and MySQL. Most tests share one server; fault tests start their own.
//!
//! If the tests run as root, the servers run as nobody, because they refuse to run as root.

mod flavour;
mod server;

use std::io;

pub use flavour::Flavour;
pub use server::{Encryption, MySql};

use super::{Scratch, ServerKind, Started};
use crate::needs::{Package, Program};
use flavour::Programs;

/// The user in all URLs. Like an application, it has all permissions in the database [`DATABASE`], and none elsewhere.
pub const LOCKER: &str = "locker";
/// The password of [`LOCKER`].
pub const PASSWORD: &str = "pw-locker";
/// The database in all URLs, which is empty.
pub const DATABASE: &str = "locks";
/// The user with all permissions, who can also connect from 127.0.0.1.
pub const ADMIN: &str = "root";
/// The password of [`ADMIN`].
pub const ADMIN_PASSWORD: &str = "pw-admin";

const MARIADBD: Program =
    Program { command: "mariadbd", package: Package::Debian("mariadb-server-core"), also_in: &["/usr/sbin"] };
const MARIADB_INSTALL: Program =
    Program { command: "mariadb-install-db", package: Package::Debian("mariadb-server-core"), also_in: &[] };
const MARIADB_CLIENT: Program =
    Program { command: "mariadb", package: Package::Debian("mariadb-client-core"), also_in: &[] };
/// No release of Debian contains MySQL.
const MYSQLD: Program = Program::of_conda("mysql=9", "mysql-9/bin/mysqld");
const MYSQL_CLIENT: Program = Program::of_conda("mysql=9", "mysql-9/bin/mysql");

pub(super) const MARIADB: ServerKind = ServerKind {
    name: "mariadb",
    about: "MariaDB 10.11, one server",
    programs: &[MARIADBD, MARIADB_INSTALL, MARIADB_CLIENT],
    start: |scratch| start_one(scratch, Flavour::MariaDb),
};
pub(super) const MYSQL: ServerKind = ServerKind {
    name: "mysql",
    about: "MySQL 9, one server",
    programs: &[MYSQLD, MYSQL_CLIENT],
    start: |scratch| start_one(scratch, Flavour::MySql),
};

fn start_one(scratch: &Scratch, flavour: Flavour) -> io::Result<Started> {
    let programs = Programs::new(flavour, |program| scratch.program(program))?;
    let server = MySql::launch(programs, Encryption::Offered, &[], scratch.path(), None)?;
    Ok(Started { urls: vec![server.url()], processes: vec![server.into_process()] })
}
