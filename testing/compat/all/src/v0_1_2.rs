//! The public items that 0.1.2 added, each held to its signature in that release.

pub mod backends;
pub mod connect;
pub mod store;
