//! Oracle-specific tests, which run the thin driver on the stand-in. They cover faults, invalid input, and claims made
//! in the documentation.
#![cfg(feature = "thin")]

mod bad_input;
mod common;
mod connect_strings;
mod doctor;
mod dotnet;
mod driver;
mod faults;
mod names;
mod permits;
mod physical;
mod races;
mod real_server;
mod records;
mod refusals;
mod rw;
mod suite;
mod tokens;
mod waits;
