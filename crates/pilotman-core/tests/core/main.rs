//! Integration tests of the engine, on the memory backend and on scripted backends.

mod budget;
#[path = "../common/mod.rs"]
mod common;
mod detach;
mod election;
mod engine;
mod fairness;
mod fence;
mod fill;
mod grants;
mod hand_off;
mod idle;
mod jobs;
mod leaks;
mod loss;
mod names;
mod outage;
mod refusal;
mod release_first;
mod rivals;
mod run;
mod secrets;
mod send;
mod sharing;
mod shutdown;
mod silence;
mod single_attempts;
mod test_locks;
mod trace;
mod traffic;
