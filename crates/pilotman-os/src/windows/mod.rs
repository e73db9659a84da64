//! The Windows implementation, based on named kernel objects.

mod backend;
mod cell;
mod directory;
mod failure;
mod inspect;
mod lock_thread;
mod object;
mod physical;
mod security;
mod thread;
mod token;

pub use backend::OsBackend;
