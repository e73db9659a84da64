//! Oracle-specific tests of the fake database, faults, invalid input, and claims made in the documentation.

#[path = "../fake/mod.rs"]
mod fake;

mod bad_input;
mod common;
mod doctor;
mod dotnet;
mod dropped;
mod faults;
mod loss;
mod matrix;
mod physical;
mod rw;
#[cfg(feature = "thin")]
mod stand_in;
mod table;
mod tokens;
mod waits;
