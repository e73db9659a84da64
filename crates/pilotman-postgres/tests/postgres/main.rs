//! Tests beyond the conformance suite: bad input, failing servers, locks on the application's own connections, and
//! ports of the .NET library's database tests.

#![cfg(target_os = "linux")]

mod bad_input;
mod batches;
mod bursts;
mod cancels;
mod common;
mod connecting;
mod connections;
mod doctor;
mod dotnet;
mod exclusion;
mod faults;
mod fence;
mod frozen;
mod full_pool;
mod hosts;
mod inspection;
mod moved;
mod neighbours;
mod pgpool;
mod physical;
mod pooler;
mod races;
mod records;
mod rounds;
mod schemas;
mod sessions;
mod stopped;
mod stuck_commits;
mod suite;
mod switchover;
mod tokens;
mod urls;
mod user_connection;
mod vacuum;
mod variables;
mod versions;
mod waiting;
