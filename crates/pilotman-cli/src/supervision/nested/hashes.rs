//! Hashes that identify a lock between two `pilotman` commands, without revealing its name or server.
//!
//! The commands may be different versions, so the values must not change. Each is SipHash-1-3 with a zero key. A text
//! is followed by the byte 0xFF, and a count is a little-endian `u64`.

use std::fs;
use std::path::{Path, PathBuf};

use pilotman::pilotman_core::backend::Identity;
use pilotman::{Locks, Primitive, Result};
use siphasher::sip::SipHasher13;

use crate::backend::{Backend, DEFAULT_KIND, Origin};

/// Computes the hashes for the locks of one backend.
pub(super) struct Hashes<'a> {
    locks: &'a Locks,
    identity: Identity,
    /// The backend's directories, with their symbolic links resolved.
    real_directories: Vec<PathBuf>,
    is_default: bool,
}

impl<'a> Hashes<'a> {
    pub(super) fn new(locks: &'a Locks, backend: &Backend) -> Result<Self> {
        let identity = backend.identity(locks)?;
        let mut directories = identity.directories.iter();
        let main = directories.next().map(|main| resolve_links(main));
        let real_directories = main.into_iter().chain(directories.flat_map(|other| other.canonicalize())).collect();
        Ok(Self { locks, identity, real_directories, is_default: backend.origin == Origin::Default })
    }

    /// Returns the hash of the options that select a server, database or account.
    pub(super) fn namespace(&self) -> u64 {
        let options = &self.identity.options;
        hash(&[options.len()], options.iter().flat_map(|(name, value)| [name.as_str(), value]), &[])
    }

    /// Returns one hash for each spelling of a lock. Two commands mean the same lock if they share one.
    pub(super) fn of_lock(&self, name: &str, primitive: Primitive) -> Result<Vec<u64>> {
        let kind = self.locks.backend_kind();
        let physical = self.locks.physical_name(name, primitive)?;
        let mut all: Vec<u64> = match &self.identity.servers[..] {
            [] => vec![hash(&[], [kind, &physical], &[])],
            servers => servers.iter().map(|server| hash(&[], [kind, server, &physical], &[])).collect(),
        };
        let mut main = self.real_directories.first().into_iter().chain(self.identity.directories.first());
        if let Some(file) = main.find_map(|main| Path::new(&physical).strip_prefix(main).ok()) {
            all.extend(self.real_directories.iter().map(|directory| of_path(kind, &directory.join(file))));
            // The default backend has two directories, and the outer and the nested call might not see the same one.
            all.extend(self.is_default.then(|| of_file_name(file)));
        }
        // A repeated hash would count one permit twice.
        all.sort_unstable();
        all.dedup();
        Ok(all)
    }
}

/// Returns the hashes of the files that are locked through this process's descriptors. Needs Linux's `/proc`.
pub(super) fn inherited() -> Vec<u64> {
    let locked_file = |entry: fs::DirEntry| {
        let info = fs::read_to_string(entry.path()).ok()?;
        info.lines().find(|line| line.starts_with("lock:") && line.contains("FLOCK"))?;
        fs::read_link(Path::new("/proc/self/fd").join(entry.file_name())).ok()
    };
    let mut all = Vec::new();
    for file in fs::read_dir("/proc/self/fdinfo").into_iter().flatten().flatten().filter_map(locked_file) {
        // The physical name of a semaphore is the directory of its permits.
        for physical in file.ancestors().take(2) {
            all.push(of_path(DEFAULT_KIND, physical));
            all.extend(physical.file_name().map(|name| of_file_name(name.as_ref())));
        }
    }
    all
}

fn of_path(kind: &str, path: &Path) -> u64 {
    hash(&[], [kind, &path.to_string_lossy()], &[])
}

fn of_file_name(file: &Path) -> u64 {
    let bytes = file.as_os_str().as_encoded_bytes();
    hash(&[1, bytes.len()], [], bytes)
}

fn hash<'a>(counts: &[usize], texts: impl IntoIterator<Item = &'a str>, bytes: &[u8]) -> u64 {
    let counts = counts.iter().flat_map(|count| (*count as u64).to_le_bytes());
    let texts = texts.into_iter().flat_map(|text| text.bytes().chain([0xFF]));
    SipHasher13::new().hash(&counts.chain(texts).chain(bytes.iter().copied()).collect::<Vec<u8>>())
}

/// Resolves the symbolic links in the part of `path` that exists.
fn resolve_links(path: &Path) -> PathBuf {
    let resolve = |ancestor: &Path| Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line has a URL, the hash of its namespace, and the hashes of its mutex `x`, as version 0.1.1 computes them.
    /// That version adds spellings that never decide a comparison.
    const VECTORS: &str = include_str!("vectors.txt");

    #[test]
    fn hashes_are_those_of_the_release() {
        let mut wrong = Vec::new();
        for line in VECTORS.lines() {
            let url = line.split(' ').next().unwrap();
            // The sockets of Unix are in `/run`.
            if pilotman::unstable::url_format(url).is_err()
                || !cfg!(unix) && (url.starts_with("file:") || url.contains("run"))
            {
                continue;
            }
            let backend = Backend::choose(Some(url.into())).unwrap();
            let locks = backend.open().unwrap();
            let hashes = Hashes::new(&locks, &backend).unwrap();
            let all = [vec![hashes.namespace()], hashes.of_lock("x", Primitive::Mutex).unwrap()].concat();
            if all.iter().fold(url.to_owned(), |line, hash| format!("{line} {hash:016x}")) != line {
                wrong.push((url, hashes.identity));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
        assert_eq!(of_file_name("x.lock".as_ref()), 0x81fc_8cc5_067f_b1eb);
    }
}
