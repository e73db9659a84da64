//! The server's state and behaviour, independent of the wire protocol.

mod administration;
pub(crate) mod applocks;
mod calls;
mod columns;
pub(crate) mod error;
mod evaluate;
pub(crate) mod faults;
mod functions;
mod procedures;
mod properties;
pub(crate) mod run;
mod select;
mod sequences;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod state;
mod tables;
mod transactions;
mod views;
