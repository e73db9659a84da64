//! Maps lock names to object keys.

use object_store::path::Path;
use pilotman_core::{Error, Name, Result};
use pilotman_store::Family;
use sha2::{Digest, Sha256};

const MAX_VERBATIM: usize = 128;
/// How many characters of a mapped name stay readable.
const MAX_READABLE: usize = 40;
const HASH_BYTES: usize = 16;

/// The directory of all objects, `PREFIX/pilotman`.
#[derive(Debug)]
pub(crate) struct Root(Path);

impl Root {
    pub(crate) fn new(prefix: &str) -> Result<Self> {
        let prefix = Path::parse(prefix).map_err(|_| {
            Error::misconfigured("the prefix is not a valid path")
                .with_advice("leave out control characters, and segments that are empty, . or ..")
        })?;
        Ok(Self(prefix.join("pilotman")))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of an object that is no lock.
    pub(crate) fn file(&self, name: &str) -> Path {
        self.0.clone().join(name)
    }

    /// Returns the key of a lock. No key contains another as a directory, because MinIO would hide the inner one.
    pub(crate) fn key(&self, name: &Name, family: Family) -> Result<String> {
        let text = name.as_str();
        let root = &self.0;
        let family = family.as_str();
        if name.is_physical() {
            return match path(text) {
                Ok(path) if path.as_ref() == text && self.is_lock(&path) => Ok(text.to_owned()),
                _ => Err(Error::invalid_name(format!("this is not the key of a lock under {root}/"))),
            };
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if text.len() <= MAX_VERBATIM && text.chars().all(is_plain) {
            return Ok(format!("{root}/{family}/{text}.json"));
        }
        let readable: String = text.chars().take(MAX_READABLE).map(|c| if is_plain(c) { c } else { '_' }).collect();
        let hash = hex::encode(&Sha256::digest(text)[..HASH_BYTES]);
        Ok(format!("{root}/{family}/{readable}={hash}.json"))
    }

    /// Whether a path has the form of a lock's key.
    pub(crate) fn is_lock(&self, path: &Path) -> bool {
        path.prefix_match(&self.0).is_some_and(|parts| parts.count() == 2) && path.extension() == Some("json")
    }
}

/// Returns the path of a key, without further escapes.
pub(crate) fn path(key: &str) -> Result<Path> {
    Path::parse(key).map_err(|error| Error::invalid_name("this is not the key of an object").with_source(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_keys_are_stable() {
        let key = |prefix, name, family| Root::new(prefix).unwrap().key(&Name::new(name).unwrap(), family).unwrap();
        assert_eq!(key("", "Nightly.1", Family::Mutex), "pilotman/mutex/Nightly.1.json");
        assert_eq!(key("/a/b/", "x/y", Family::RwLock), "a/b/pilotman/rw/x_y=bd3c9047d6816c3172f52ddb42bf77c7.json");
    }

    #[test]
    fn physical_name_must_be_the_key_of_a_lock() {
        let key = |name: &str| Root::new("a").unwrap().key(&Name::physical(name).unwrap(), Family::Mutex);
        assert_eq!(key("a/pilotman/mutex/x.json").unwrap(), "a/pilotman/mutex/x.json");
        assert!(key("a/data/x.json").is_err() && key("a/pilotman/probe").is_err());
    }
}
