//! A model of SQL Server's application locks, as Microsoft documents them. It uses no sockets, threads or clocks.
//!
//! [`Table`] tracks holders and waiters. Its caller handles timeouts and wakes the sessions that [`Table::take_woken`]
//! returns.

mod deadlock;
mod key;
mod mode;
mod queue;
mod table;

pub use key::{Key, Owner};
pub use mode::Mode;
pub use table::{Held, NotHeld, RequestOutcome, Table, Ticket, Waiting};
