//! Tests the MySQL backend while servers, networks and other sessions misbehave. Also tests how the servers treat its
//! lock names.
#![cfg(target_os = "linux")]

mod bad_input;
mod batches;
mod cluster;
mod common;
mod doctor;
mod faults;
mod fence;
mod hosts;
mod init_connect;
mod keepalive;
mod list;
mod names;
mod neighbours;
mod physical;
mod prepared;
mod prototypes;
mod proxy;
mod proxysql;
mod prune;
mod races;
mod records;
mod rounds;
mod sessions;
mod settings;
mod stopped;
mod suite;
mod switchover;
mod table;
mod tidb;
mod tls;
mod tokens;
mod turns;
mod versions;
mod waits;
