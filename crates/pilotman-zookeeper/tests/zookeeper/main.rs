//! Tests the backend against faulty servers, faulty networks and other clients. A test that needs to break a server
//! starts a private one.
#![cfg(target_os = "linux")]

mod bad_input;
mod common;
mod connections;
mod curator_semaphore;
mod descriptors;
mod doctor;
mod dotnet;
mod ensemble;
mod faults;
mod gate;
mod hand_off;
mod lost_replies;
mod other_clients;
mod packet_size;
mod parents;
mod physical;
mod prune;
mod records;
mod renewals;
mod reused_names;
mod sequence_exhaustion;
mod stopped;
mod sweep;
mod throttled;
mod tokens;
mod versions;
mod watches;
mod zookeeper_3_5;
