//! Starts PostgreSQL and its poolers. Most tests share one server; fault tests start their own.
//!
//! If the tests run as root, the servers run as the user `nobody`, because PostgreSQL refuses to run as root.

mod installation;
mod pgbouncer;
mod pgpool;
mod server;

use std::io;

pub use pgbouncer::{PgBouncer, Pooling};
pub use pgpool::Pgpool;
pub use server::{Encryption, Postgres};

use super::{Scratch, ServerKind, Started};
use crate::needs::{PGBOUNCER, Package, Program};
use installation::Installation;

/// The user in all URLs. This user is the server's superuser.
pub const LOCKER: &str = "locker";
/// The password of [`LOCKER`].
pub const PASSWORD: &str = "pw-locker";
/// The database in all URLs.
pub const DATABASE: &str = "postgres";
/// Set this variable to `postgres-oldest` or `postgres-newest` to make [`Postgres`] start that version instead of
/// Debian's.
pub const VERSION_ENV_VAR: &str = "PILOTMAN_TEST_POSTGRES_VERSION";

/// PostgreSQL's binary directories on Debian 12, followed by those on related distributions and of Homebrew.
const BIN_DIRECTORIES: &[&str] = &[
    "/usr/lib/postgresql/15/bin",
    "/usr/lib/postgresql/16/bin",
    "/usr/lib/postgresql/17/bin",
    "/usr/lib/postgresql/18/bin",
    "/opt/homebrew/opt/postgresql@15/bin",
    "/usr/local/opt/postgresql@15/bin",
];

/// A metapackage for the distribution's default PostgreSQL version.
const SERVER_PACKAGE: Package = Package::Debian("postgresql");
const INITDB: Program = Program { command: "initdb", package: SERVER_PACKAGE, also_in: BIN_DIRECTORIES };
const SERVER: Program = Program { command: "postgres", package: SERVER_PACKAGE, also_in: BIN_DIRECTORIES };
const BASEBACKUP: Program =
    Program { command: "pg_basebackup", package: Package::Debian("postgresql-client"), also_in: BIN_DIRECTORIES };
const PSQL: Program =
    Program { command: "psql", package: Package::Debian("postgresql-client"), also_in: BIN_DIRECTORIES };

/// The programs of a PostgreSQL version other than Debian's. They come from conda-forge.
struct VersionPrograms {
    initdb: Program,
    server: Program,
}

const OLDEST_VERSION: VersionPrograms = VersionPrograms {
    initdb: Program::of_conda("postgresql=12", "postgresql-12/bin/initdb"),
    server: Program::of_conda("postgresql=12", "postgresql-12/bin/postgres"),
};
const NEWEST_VERSION: VersionPrograms = VersionPrograms {
    initdb: Program::of_conda("postgresql=18", "postgresql-18/bin/initdb"),
    server: Program::of_conda("postgresql=18", "postgresql-18/bin/postgres"),
};

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "postgres",
    about: "PostgreSQL 15, one server",
    programs: &[INITDB, SERVER, BASEBACKUP, PSQL],
    start: |scratch| start_one(scratch, &INITDB, &SERVER),
};
pub(super) const OLDEST: ServerKind = ServerKind {
    name: "postgres-oldest",
    about: "PostgreSQL 12, one server",
    programs: &[OLDEST_VERSION.initdb, OLDEST_VERSION.server, PSQL],
    start: |scratch| start_one(scratch, &OLDEST_VERSION.initdb, &OLDEST_VERSION.server),
};
pub(super) const NEWEST: ServerKind = ServerKind {
    name: "postgres-newest",
    about: "PostgreSQL 18, one server",
    programs: &[NEWEST_VERSION.initdb, NEWEST_VERSION.server, PSQL],
    start: |scratch| start_one(scratch, &NEWEST_VERSION.initdb, &NEWEST_VERSION.server),
};
pub(super) const WITH_PGBOUNCER: ServerKind = ServerKind {
    name: "pgbouncer",
    about: "PgBouncer in transaction mode, and the PostgreSQL 15 behind it",
    programs: &[INITDB, SERVER, PSQL, PGBOUNCER],
    start: pgbouncer::start,
};

fn start_one(scratch: &Scratch, initdb: &Program, server: &Program) -> io::Result<Started> {
    let installation = Installation::new(|program| scratch.program(program), initdb, server)?;
    let server = Postgres::launch(installation, Encryption::Off, &[], scratch.path(), None)?;
    Ok(Started { urls: vec![server.url()], processes: vec![server.into_process()] })
}

fn url(host: &str, port: u16) -> String {
    format!("postgres://{LOCKER}:{PASSWORD}@{host}:{port}/{DATABASE}")
}
