//! A stand-in for SQL Server.
//!
//! The tests have no real SQL Server. This crate speaks TDS 7.4 on a loopback socket and implements application locks
//! as Microsoft documents them, so the real driver and backend can run against it. The README lists what is simulated
//! and the source of each rule.
//!
//! ```
//! let server = pilotman_testkit_mssql::StandIn::start()?;
//! assert!(server.url().starts_with("mssql://"));
//! assert!(server.locks().is_empty());
//! # Ok::<(), std::io::Error>(())
//! ```

#![forbid(unsafe_code)]

mod builder;
mod connection;
mod engine;
mod gate;
pub mod locks;
mod report;
mod sql;
mod stand_in;
mod wire;

pub use builder::Builder;
pub use engine::faults::Fault;
pub use engine::server::Statement;
pub use engine::settings::Permissions;
pub use locks::Mode;
pub use report::{LockOwner, LockRow, SessionRow};
pub use stand_in::StandIn;
pub use wire::prelogin::Encryption;
pub use wire::tokens::SqlError;

/// The server's name.
const SERVER_NAME: &str = "STANDIN";
