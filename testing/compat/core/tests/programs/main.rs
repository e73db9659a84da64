//! Programs on `pilotman-core`, and what they can report about their locks.

mod figures;
mod forwarding;
mod reports;
mod simulated_time;
mod traces;
mod v0_1_1;
