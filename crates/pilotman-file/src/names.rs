//! Maps lock names to files.

use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

use pilotman_core::{Error, NameRule, Primitive, Result, Target};

use crate::disk::sys;

mod dotnet;

/// The longest path that a system call accepts, not counting the final NUL. This is Linux's limit, the largest among
/// common systems. The others enforce their lower limits themselves.
const PATH_MAX: usize = 4095;
/// The maximum length of a file name, in bytes.
const NAME_MAX: usize = 255;

/// The suffixes of files next to a lock file.
pub(crate) const TOKEN: &str = ".token";
pub(crate) const OWNER: &str = ".owner";
pub(crate) const RW: &str = ".rw";
pub(crate) const GATE: &str = ".gate";
pub(crate) const PERMITS: &str = ".permits";
pub(crate) const FREE_TURN: &str = ".free-turn";
pub(crate) const ELECTION: &str = ".pm-election";
pub(crate) const JOB: &str = ".pm-job";
/// The suffixes that an exact name must not have.
pub(crate) const SIDECAR_SUFFIXES: [&str; 6] = [TOKEN, OWNER, RW, GATE, PERMITS, FREE_TURN];

/// The length of the longest combination of suffixes.
const MAX_SUFFIX_BYTES: usize = PERMITS.len() + TOKEN.len();

/// The directory and file name of a mutex. The files of other primitives have names derived from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BaseName {
    pub(crate) directory: PathBuf,
    pub(crate) file: OsString,
    /// Whether the user chose the path.
    pub(crate) is_user_path: bool,
}

impl BaseName {
    /// Returns the file name with a suffix.
    pub(crate) fn with_suffix(&self, suffix: &str) -> OsString {
        let mut file = self.file.clone();
        file.push(suffix);
        file
    }
}

/// Returns the base name of a target's files in `directory`, which is absolute.
pub(crate) fn for_target(directory: &Path, rule: NameRule, target: &Target) -> Result<BaseName> {
    let name = target.name.as_str();
    if !target.name.is_physical() {
        return map(directory, rule, name);
    }
    let suffix = match target.primitive {
        Primitive::Mutex => "",
        Primitive::Permit(_) => PERMITS,
        Primitive::Read | Primitive::Write | Primitive::UpgradeableRead => RW,
    };
    let name = name.strip_suffix(suffix).ok_or_else(|| {
        Error::invalid_name(format!(
            "the physical name is not the file of a {} lock, which ends in '{suffix}'",
            target.primitive
        ))
    })?;
    exact(directory, name)
}

/// Maps `name` to a file in `directory`, which is absolute.
pub(crate) fn map(directory: &Path, rule: NameRule, name: &str) -> Result<BaseName> {
    let file = match rule {
        NameRule::DotNet => dotnet::file_name(name, room_for_name(directory)).ok_or_else(|| too_long(directory))?,
        NameRule::Strict => {
            let file = strict(name);
            if file.len() + MAX_SUFFIX_BYTES > room_for_name(directory) {
                return Err(too_long(directory));
            }
            file
        }
        NameRule::Exact => return exact(directory, name),
        _ => return Err(Error::unsupported("the file backend does not support this naming rule")),
    };
    Ok(BaseName { directory: directory.to_owned(), file: file.into(), is_user_path: false })
}

/// Returns how many bytes a file name in `directory` can have before its path exceeds [`PATH_MAX`].
fn room_for_name(directory: &Path) -> usize {
    let length = directory.as_os_str().len();
    let slash = usize::from(directory != Path::new("/"));
    PATH_MAX.saturating_sub(length + slash)
}

fn too_long(directory: &Path) -> Error {
    Error::misconfigured(format!(
        "the lock directory's path is {} bytes long, which leaves too little room for file names",
        directory.as_os_str().len()
    ))
    .with_advice("use a directory with a shorter path")
}

/// Builds a file name from a readable prefix and the first 260 bits of a SHA-512 hash (52 base-32 characters). The
/// .NET rule never produces the `.lck` extension, so the two rules can't collide.
fn strict(name: &str) -> String {
    format!("{}-{}.lck", dotnet::readable(name), dotnet::hash(name, 52))
}

/// Returns whether the .NET rule or the strict rule may have produced this file name.
pub(crate) fn is_mapped(file: &str) -> bool {
    // If the directory's path is very long, the .NET rule uses only a base-32 hash of 32 or 12 characters.
    let is_hash_only =
        matches!(file.len(), 12 | 32) && file.bytes().all(|b| b.is_ascii_uppercase() || (b'2'..=b'7').contains(&b));
    file.ends_with(".lock") || file.ends_with(".lck") || is_hash_only
}

fn exact(directory: &Path, name: &str) -> Result<BaseName> {
    let refuse = |why: &str| Err(Error::invalid_name(format!("the name is not a valid lock file path: {why}")));
    if name.strip_suffix('.').unwrap_or(name).ends_with(std::path::is_separator) {
        return refuse("it names a directory");
    }
    if Path::new(name).components().any(|component| component == Component::ParentDir) {
        return refuse("it contains '..'");
    }
    // Joining an absolute path replaces the directory.
    let path: PathBuf = directory.join(name).components().collect();
    let (Some(file), Some(parent)) = (path.file_name(), path.parent()) else {
        return refuse("it is the root directory");
    };
    if path == directory || name == "." {
        return refuse("it is the lock directory itself");
    }
    if !sys::is_file_name_kept(&path) {
        return refuse("Windows forbids it, or takes it for a device, a stream or another file");
    }
    if let Some(suffix) = SIDECAR_SUFFIXES.iter().find(|suffix| file.as_encoded_bytes().ends_with(suffix.as_bytes())) {
        return refuse(&format!("it ends in '{suffix}', which is reserved for sidecar files"));
    }
    if file.as_encoded_bytes().starts_with(b".pilotman-") {
        return refuse("it begins with '.pilotman-', which is reserved for the backend's own files");
    }
    if file.len() + MAX_SUFFIX_BYTES > NAME_MAX || path.as_os_str().len() + MAX_SUFFIX_BYTES > PATH_MAX {
        return refuse(&format!("it is too long: a file name can have at most {} bytes", NAME_MAX - MAX_SUFFIX_BYTES));
    }
    Ok(BaseName { directory: parent.to_owned(), file: file.to_owned(), is_user_path: true })
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use pilotman_core::ErrorKind;

    fn mapped(rule: NameRule, name: &str) -> PathBuf {
        let base = map(Path::new("/locks"), rule, name).unwrap();
        base.directory.join(base.file)
    }

    #[test]
    fn strict_rule_maps_different_names_to_different_files() {
        let long = "x".repeat(10_000);
        let names = ["a/b", "a_b", "A_b", "a b", &long, &format!("{long}y"), "é", "e\u{301}", "..", "🦉🦉"];
        let files: std::collections::HashSet<_> = names.iter().map(|name| strict(name)).collect();
        assert_eq!(files.len(), names.len());
        for file in files {
            assert!(file.len() + MAX_SUFFIX_BYTES <= NAME_MAX && !file.contains('/'), "{file}");
        }
    }

    #[test]
    fn exact_name_is_a_path() {
        assert_eq!(mapped(NameRule::Exact, "a.lock"), Path::new("/locks/a.lock"));
        assert_eq!(mapped(NameRule::Exact, "./sub//a"), Path::new("/locks/sub/a"));
        assert_eq!(mapped(NameRule::Exact, "/run/app.pid"), Path::new("/run/app.pid"));
    }

    #[test]
    fn exact_name_that_is_not_a_file_is_refused() {
        let long = "x".repeat(250);
        for bad in
            ["..", "../a", "a/../b", "/", ".", "a/", "sub/.", "/locks", "a.token", "b.permits", ".pilotman-x", &long]
        {
            let error = map(Path::new("/locks"), NameRule::Exact, bad).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidName, "{bad}");
        }
    }

    #[test]
    fn directory_with_too_long_path_is_refused() {
        let directory = PathBuf::from(format!("/{}", "d/".repeat(2043)));
        let error = map(&directory, NameRule::Strict, "a").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured);
        let error = map(&directory, NameRule::DotNet, "a").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured);
    }
}
