//! What a quorum of nodes does when nodes, networks, clocks and programs misbehave; each test breaks nodes of its own.

mod history;
mod minority;
pub(crate) mod quorum;

mod bad_input;
mod checklist;
mod cost;
mod defects;
mod dotnet;
mod duplicates;
mod faults;
mod parity;
mod regressions;
