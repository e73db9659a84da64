//! How a request reaches the backend.
//!
//! The [adapter] chooses a system call, a [request] that the caller's future polls, or a task on the [I/O thread](io).
//! Renewals and releases go out in [batches].

pub(super) mod adapter;
pub(super) mod batches;
pub(super) mod io;
pub(super) mod request;
