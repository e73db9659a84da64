//! The Windows implementation, based on named kernel objects.
//!
//! A semaphore is one mutex for each permit, because a named semaphore loses the permits of dead processes. There is no
//! reader-writer lock: no object can be shared by readers and survive the death of one, and with a mutex for each
//! reader, overlapping readers would starve a writer. There is no force release, because only its owner can release a
//! mutex.
//!
//! The .NET library's lock is an event, which is freed after a death only when no process has it open. So waiters close
//! and reopen it every 2 s, all within the same 10 ms.

mod backend;
mod directory;
mod failure;
mod inspect;
mod lock_thread;
mod lock_thread_loop;
mod object;
mod physical;
mod security;
mod token;
mod wait_result;

pub use backend::OsBackend;
