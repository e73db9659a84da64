//! The public items that 0.1.1 added, each held to its signature in that release.

pub mod backend;
pub mod blocking;
pub mod conformance;
pub mod locks;
