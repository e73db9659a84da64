#![doc = include_str!("../azure.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`, `connection_string`: container location, credentials and blob settings
// - `backend`: implements the engine's `Backend` trait
// - `names`: maps lock names to blob names
// - `store`: SDK clients, and setup before the first attempt
// - `http`, `shared_key`, `sas`, `identity`, `bearer`: transport and authorization of requests
// - `answer`: distinguishes service responses from proxy responses
// - `blob`: requests on a lock's blob
// - `hold`: acquires and releases leases, and creates and deletes their blobs
// - `in_flight`: running attempts, which continue when their callers give up
// - `tokens`: fencing tokens, counted in blob metadata
// - `records`: election and job records
// - `retry`: request retries
// - `watch`: detects the loss of infinite leases
// - `failure`: error conversion
// - `fence`: fenced writes
// - `inspect`, `doctor`: holder listings and configuration checks
mod answer;
mod backend;
mod bearer;
mod blob;
mod connection_string;
mod doctor;
mod failure;
pub mod fence;
mod hold;
mod http;
mod identity;
mod in_flight;
mod inspect;
mod names;
mod options;
mod prune;
mod records;
mod retry;
mod sas;
mod shared_key;
mod store;
mod tokens;
mod unsettled;
mod url;
mod watch;

pub use azure_core;
pub use azure_identity;
pub use azure_storage_blob;
pub use backend::AzureBackend;
pub use options::AzureBlob;
pub use url::URL_FORMAT;
