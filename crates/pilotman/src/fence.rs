//! Fenced writes: a resource rejects a write once a newer lock holder has written. Each kind of resource has a module.
//!
//! A paused holder can resume after it has lost its lock. The lock can't stop its writes, but the resource can: before
//! you write, ask the resource to **admit** the guard's [`Fence`](crate::Fence) (its fencing token and lock name). The
//! resource refuses if it has seen a newer fence. These modules implement that check for databases, Redis, files and
//! blobs. The resource need not be the lock backend. If your own service is the resource, use
//! [`FenceGate`](crate::FenceGate).
//!
//! A database needs the table `pilotman_fence`. To create it, call `create_table` in that database's module once.
//!
//! ```no_run
//! # #[cfg(all(feature = "postgres", feature = "redis"))]
//! # mod example {
//! use pilotman::{Locks, fence, postgres::tokio_postgres::Client};
//!
//! async fn pay(locks: &Locks, client: &mut Client) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//!     let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
//!     let transaction = client.transaction().await?;
//!     fence::postgres::admit(&transaction, &guard.fence()).await?; // first, before any read
//!     transaction.execute("UPDATE invoices SET paid = true WHERE id = 42", &[]).await?;
//!     transaction.commit().await?;
//!     Ok(())
//! }
//! # }
//! ```

#[cfg(feature = "azure")]
pub use pilotman_azure::fence as azure;
#[cfg(feature = "file")]
pub use pilotman_file::fence as file;
#[cfg(feature = "mssql")]
pub use pilotman_mssql::fence as mssql;
#[cfg(feature = "mysql")]
pub use pilotman_mysql::fence as mysql;
#[cfg(feature = "oracle")]
pub use pilotman_oracle::fence as oracle;
#[cfg(feature = "postgres")]
pub use pilotman_postgres::fence as postgres;
#[cfg(feature = "redis")]
pub use pilotman_redis::fence as redis;
