#![doc = include_str!("../azure.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `connection_string`: the container, access to it, and the use of its blobs
// - `backend`: the interface of the engine
// - `names`: from names of locks to names of blobs
// - `store`: the clients of the container, and the preparation before the first attempt
// - `http`, `shared_key`, `sas`, `identity`, `bearer`: transport and authorization of requests
// - `answer`: tells responses of the service from those of a proxy
// - `blob`: the blob of a lock, and its requests
// - `hold`: acquires and releases leases, and creates and deletes their blobs
// - `in_flight`: running attempts, which continue when their callers give up
// - `tokens`: fencing tokens, a counter in the metadata of the blob
// - `records`: records of elections and jobs
// - `retry`: retries of requests
// - `watch`: detects the loss of holds whose lease never ends
// - `failure`: errors for callers
// - `fence`: fenced writes
// - `inspect`, `doctor`: holders, and checks of the configuration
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
mod records;
mod retry;
mod sas;
mod shared_key;
mod store;
mod tls;
mod tokens;
mod url;
mod watch;

pub use azure_core;
pub use azure_identity;
pub use azure_storage_blob;
pub use backend::AzureBackend;
pub use options::AzureBlob;
pub use url::URL_FORMAT;
