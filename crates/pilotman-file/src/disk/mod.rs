//! Opens, locks and checks files and directories, without knowing which primitive they serve.
//!
//! `sys` has the half of each operation that differs between systems. It uses the types and errors of the other half.

pub(crate) mod byte_locks;
pub(crate) mod directory;
pub(crate) mod failure;
pub(crate) mod file;
pub(crate) mod lock_path;
pub(crate) mod mounts;
pub(crate) mod open;
pub(crate) mod sys;
