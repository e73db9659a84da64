//! Lets the tests of the library and the command build a stand-in only together with its backend.
//!
//! A dev-dependency can't be optional, but a feature can turn on one of its features. Cargo removes both from the
//! manifest that it publishes.

#![forbid(unsafe_code)]

#[cfg(feature = "mssql")]
pub use pilotman_testkit_mssql as mssql;
#[cfg(feature = "oracle")]
pub use pilotman_testkit_oracle as oracle;
