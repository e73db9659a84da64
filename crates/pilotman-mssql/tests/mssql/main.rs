//! Tests the SQL Server backend on the stand-in, while servers, networks and other sessions misbehave.

mod bad_input;
mod cancel;
mod common;
mod defaults;
mod doctor;
mod fence;
mod logs;
mod permits;
mod physical;
mod races;
mod real_server;
mod records;
mod rights;
mod sessions;
mod statements;
mod stopped;
mod suite;
mod tls;
mod upgrade;
mod user_connection;
