//! The Linux implementation: a lock table in shared memory, and one robust futex for each process.
//!
//! The main modules, from the highest layer to the lowest: `backend`, `watch`, `shared`, `join`, `thread`, `entries`,
//! `latch`, `process`, `table`, `layout`.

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
mod robust;
mod shared;
mod stalled_owner;
mod table;
mod thread;
mod wait;
mod watch;

pub use backend::OsBackend;
