#![doc = include_str!("../kubernetes.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`: the cluster and the namespace
// - `config`: finds the configuration
// - `connect`: builds the client
// - `pool`: replaces the client after silence or a 401
// - `api`: sends requests, and converts failures
// - `store`: implements `Store`
// - `lease`: the layout of a Lease, shared with client-go
// - `names`: maps lock names to Lease names
// - `doctor`: checks the permissions
mod api;
mod config;
mod connect;
mod doctor;
mod lease;
mod names;
mod options;
mod pool;
mod store;
mod url;

pub use kube;
pub use options::Kubernetes;
pub use url::URL_FORMAT;
