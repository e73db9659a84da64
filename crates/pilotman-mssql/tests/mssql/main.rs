//! Tests the SQL Server backend on the stand-in, while servers, networks and other sessions misbehave.

mod bad_input;
mod cancel;
mod common;
mod doctor;
mod dotnet;
mod fence;
mod loss;
mod physical;
mod rights;
mod sessions;
mod stopped;
mod tls;
mod upgrade;
mod user_connection;
