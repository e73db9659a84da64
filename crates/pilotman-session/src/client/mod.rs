//! A client of PostgreSQL, MySQL or MariaDB, as `table` and `sql` see it. `sql` publishes the traits.

pub(crate) mod failure;
mod loan;
pub(crate) mod request;
mod traits;

pub use failure::Failure;
pub(crate) use loan::Loan;
pub(crate) use request::Request;
pub use traits::{Client, Connection, Database, Pool, Rows};
