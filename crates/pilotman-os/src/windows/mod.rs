//! The Windows implementation, based on named kernel objects.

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
