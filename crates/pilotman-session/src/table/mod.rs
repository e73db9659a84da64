//! Leases in a table: the store that PostgreSQL, MySQL and the users' pools share. Not a stable interface; that is
//! [`sql`](crate::sql).
//!
//! Each request commits by itself. The next one relies on no state in the session, so the table works behind a pooler in
//! transaction mode. One request can read many locks, and on PostgreSQL also write them.
//!
//! A program's pool can return a connection inside a transaction, as sqlx does after a cancelled `begin`. There, a read
//! may be outdated, a write doesn't commit, and MySQL's `CREATE TABLE` commits the program's work. So each request on
//! such a pool starts with a check. If that fails, the store closes the connection and takes another.
//!
//! Three limits of the same size guard the connections. They differ in how long a permit is kept:
//!
//! | limit | kept | reason |
//! |---|---|---|
//! | the store's slots | from a change's read to its write, or for one batch | The read must not go stale while the write waits in line. |
//! | the table's `permits` | until the statement has ended | A statement can outlive its caller, and still occupies a connection. |
//! | the `shares` of a program's pool | from asking for a connection until its return | Requests in the pool's queue, and connections that are kept for the next caller, take room from the program too. |

mod batches;
mod beside;
mod current_database;
mod dialect;
mod doctor;
mod hosts;
mod key;
mod listing;
mod login;
mod own_pool;
mod primary_key;
mod reply;
mod requests;
mod statements;
mod store;
pub(crate) mod user_pool;
mod write_guards;

pub use beside::{BesideTable, TableCheck};
pub use dialect::{Dialect, MYSQL, POSTGRES};
pub use doctor::{LACKS_STANDBY_QUERY, MISSING_STANDBY_ADVICE};
pub use hosts::{MYSQL_CLUSTER, cluster_id, compare_hosts};
pub use own_pool::{Connect, driver_backend};
