//! The public lock and guard types.

mod acquire_all;
mod all;
mod detached;
mod fenced;
mod fill;
mod guard;
mod lock;
mod run;
mod rw_lock;

pub(crate) use acquire_all::{Group, acquire_all};
pub use all::MultiGuard;
pub use detached::LeaseId;
pub use fenced::{Fenced, FencedGuard, FencedHeld, FencedMultiGuard};
pub(crate) use fill::{AfterMiss, Flights};
pub use guard::{Guard, Held, Lost};
pub use lock::{Lock, Mutex, Semaphore};
pub use rw_lock::{RwLock, UpgradeableGuard};
