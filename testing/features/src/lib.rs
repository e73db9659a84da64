//! Lets the builds of `cargo xtask` share their dependencies.
//!
//! Cargo takes a crate's features from the selected packages, and builds it and its dependents again if they differ.
//! Selecting this package turns on the features that all tests need together. It has no test and no program, so
//! `--tests` and `--bin` build neither it nor its dependencies.

#![forbid(unsafe_code)]
