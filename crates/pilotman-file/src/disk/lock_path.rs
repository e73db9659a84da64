//! The path of a file that belongs to a lock.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use pilotman_core::{Error, Result};

use crate::disk::sys;

/// The directory, name and path of a file, ready for system calls.
#[derive(Debug, Clone)]
pub(crate) struct LockPath {
    pub(crate) directory: PathBuf,
    pub(crate) name: OsString,
    pub(crate) path: PathBuf,
    /// The path as system calls take it, so that checking whether the file was replaced needs no allocation.
    pub(crate) raw: sys::OwnedRawPath,
    /// Whether the user chose the path. If so, the file may be a program or hold data, so pilotman never modifies it.
    pub(crate) is_user_chosen: bool,
    /// Whether a file at this path might belong to another program. True for a path that the user chose, and for any
    /// path derived from one.
    pub(crate) may_be_foreign: bool,
    /// Whether this is the file of a mutex, which .NET holds on Windows by opening it without sharing.
    pub(crate) is_mutex: bool,
}

impl LockPath {
    pub(crate) fn new(directory: &Path, name: OsString) -> Result<Self> {
        let path = directory.join(&name);
        let raw = sys::raw_path(&path)
            .ok_or_else(|| Error::misconfigured("the path of the lock directory contains a NUL"))?;
        Ok(Self {
            directory: directory.to_owned(),
            name,
            path,
            raw,
            is_user_chosen: false,
            may_be_foreign: false,
            is_mutex: false,
        })
    }

    /// Returns this path with `suffix` appended to the file name.
    pub(crate) fn with_suffix(&self, suffix: &str) -> Result<Self> {
        let mut name = self.name.clone();
        name.push(suffix);
        self.sibling(name)
    }

    /// Returns the path of another file of the same lock.
    pub(crate) fn sibling(&self, name: OsString) -> Result<Self> {
        Ok(Self { may_be_foreign: self.may_be_foreign, ..Self::new(&self.directory, name)? })
    }

    /// Returns the file's key in the table that records which locks have waiters. The key is a hash of the file
    /// name, and is never 0.
    pub(crate) fn key(&self) -> u64 {
        key(&self.name)
    }
}

fn key(name: &OsStr) -> u64 {
    // Use FNV-1a: all builds must compute the same key, and the standard library's hash can change between versions.
    let hash = name
        .as_encoded_bytes()
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    hash.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_never_change() {
        assert_eq!(key(OsStr::new("")), 0xcbf2_9ce4_8422_2325);
        assert_eq!(key(OsStr::new("a")), 0xaf63_dc4c_8601_ec8c);
    }
}
