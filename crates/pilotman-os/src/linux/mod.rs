//! The Linux implementation: a lock table in shared memory, and one robust futex for each process.
//!
//! The main modules, from the highest layer to the lowest: `backend`, `watch`, `shared`, `join`, `thread`, `entries`,
//! `latch`, `process`, `table`, `layout`.
//!
//! The system's own primitives don't fit. A POSIX semaphore loses a dead holder's permits. A robust mutex belongs to a
//! thread, so its guard couldn't move. A forked child keeps an `flock`. System V semaphores outlive their users, are
//! limited in number, and need a thread for each waiter. One futex for each process, not for each hold, also avoids the
//! kernel's limit of 2 048 futexes in a robust list.

mod backend;
mod directory;
mod doctor;
mod dying;
mod entries;
mod failure;
mod fork;
mod inspect;
mod join;
mod latch;
mod layout;
mod lock_id;
mod process;
mod removed;
mod robust;
mod second_table;
mod shared;
mod stalled_owner;
mod table;
mod thread;
mod wait;
mod watch;

pub use backend::OsBackend;
