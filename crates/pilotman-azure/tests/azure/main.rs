//! Tests that are specific to Azure Blob Storage, on Azurite.
#![cfg(target_os = "linux")]

mod access;
mod bad_input;
mod common;
mod dotnet;
mod entra;
mod etag;
mod faults;
mod fence;
mod front;
mod leases;
mod middlebox;
mod mixed_container;
mod physical;
mod prune;
mod races;
mod records;
mod sdk_retries;
#[path = "../shared/mod.rs"]
mod shared;
mod tokens;
mod unanswered;
