//! The engine on scripted backends, and what it leaves behind.

#[path = "../common/mod.rs"]
mod common;
mod election;
mod engine;
mod fence;
mod leaks;
mod loss;
mod names;
mod outage;
mod refusal;
mod release_first;
mod shutdown;
mod trace;
