#![doc = include_str!("../kubernetes.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`: the cluster and the namespace
// - `connect`: finds the configuration, and builds the client
// - `api`: sends requests, and converts failures
// - `store`: implements `Store`
// - `lease`: the layout of a Lease, shared with client-go
// - `names`: maps lock names to Lease names
// - `doctor`: checks the permissions
mod api;
mod connect;
mod doctor;
mod lease;
mod names;
mod options;
mod store;
mod url;

pub use kube;
pub use options::Kubernetes;
pub use url::URL_FORMAT;
