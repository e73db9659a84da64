//! Tests the quorum backend with faulty nodes, networks, clocks and clients. Each test has its own nodes.

pub(crate) mod history;
mod minority;
pub(crate) mod quorum;

mod bad_input;
mod checklist;
mod cost;
mod defects;
mod dotnet;
mod duplicates;
mod existing;
mod faults;
mod first_steps;
mod nodes;
mod outages;
mod overlap;
mod quarantine;
mod shown_tokens;
mod votes;
mod witness;
