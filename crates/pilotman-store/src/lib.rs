#![doc = include_str!("../store.md")]
#![forbid(unsafe_code)]

// `record`, `queue` and `traffic` have the format and the rules, without I/O. `requests` talks to the store, and
// `clock` follows its time. `lock` applies a change to a record with a conditional write. The other modules are
// the changes.
mod acquire;
mod admin;
mod backend;
mod clock;
mod contender;
mod doctor;
mod holds;
mod lock;
mod published;
mod queue;
mod record;
mod requests;
mod store;
mod traffic;

pub use backend::StoreBackend;
pub use store::{Family, ForeignHold, Object, Put, PutOutcome, ShownHold, Snapshot, Store};

/// Locks a mutex. No critical section leaves its data inconsistent, so poisoning is ignored.
fn locked<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
