//! The public items of `pilotman-core` and `pilotman-conformance`, each held to its signature in the release.

pub mod backend;
pub mod blocking;
pub mod conformance;
pub mod environment;
pub mod forwarding;
pub mod locks;
pub mod v0_1_1;
pub mod v0_1_2;
pub mod v0_1_3;
pub mod v0_1_4;
pub mod v0_1_5;
pub mod v0_1_9;
pub mod values;
