#![doc = include_str!("../s3.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `url`: the bucket and the credentials
// - `client`: builds the S3 client, and captures the status and the time of its responses
// - `failure`: converts errors
// - `store`: implements `Store`
// - `clock`: estimates the time of a user's own store
// - `names`: maps lock names to object keys
// - `probe`: checks that the store honours conditions
mod client;
mod clock;
mod failure;
mod names;
mod options;
mod probe;
mod store;
mod url;

pub use object_store;
pub use options::S3;
pub use url::URL_FORMAT;
