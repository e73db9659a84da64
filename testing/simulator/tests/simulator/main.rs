//! The simulator's seeds, and the tests of the simulator and its checkers.

mod broken_log;
mod bursts;
mod checkers;
mod crowds;
mod defects;
mod determinism;
mod readers;
mod seeds;
mod standbys;
