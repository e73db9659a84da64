//! Acquires and releases each primitive, and waits for it.
//!
//! A `slot` keeps the open files of one lock, and passes each attempt to `exclusive`, `read` or `semaphore`. After a
//! refusal, `watch` waits until another attempt might succeed.

mod exclusive;
mod read;
mod semaphore;
pub(crate) mod sizes;
pub(crate) mod slot;
pub(crate) mod watch;
