//! Names of locks.

use std::fmt;
use std::sync::Arc;

use crate::{Error, Result};

/// The name of a lock: any non-empty Unicode text without NUL, of at most [`Name::MAX_BYTES`] bytes.
///
/// Names are case-sensitive and are compared byte by byte, without normalization.
///
/// An ordinary name is *logical*: the backend maps it to a *physical* name, which is a file, key or row.
/// [`Self::physical`] creates a name that the backend uses without mapping.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    text: Arc<str>,
    is_physical: bool,
}

impl Name {
    /// The maximum length in UTF-8 bytes: 64 KiB. The limit exists to catch mistakes.
    pub const MAX_BYTES: usize = 64 * 1024;

    /// Creates a name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName) if it is empty, contains a NUL, or is longer than
    /// [`Self::MAX_BYTES`].
    pub fn new(name: impl Into<Arc<str>>) -> Result<Self> {
        let name = name.into();
        if name.is_empty() {
            return Err(Error::invalid_name("the lock name is empty"));
        }
        if name.len() > Self::MAX_BYTES {
            return Err(Error::invalid_name(format!(
                "the name is {} bytes long, but the limit is {}",
                name.len(),
                Self::MAX_BYTES
            ))
            .with_lock(&name));
        }
        if let Some(offset) = name.find('\0') {
            return Err(Error::invalid_name(format!("the name contains a NUL at byte {offset}")).with_lock(&name));
        }
        Ok(Self { text: name, is_physical: false })
    }

    /// Creates a physical name, as returned by [`Backend::physical_name`](crate::backend::Backend::physical_name). Only
    /// backends with [`Capabilities::physical_names`](crate::Capabilities::physical_names) accept such a name.
    pub fn physical(name: impl Into<Arc<str>>) -> Result<Self> {
        Ok(Self { is_physical: true, ..Self::new(name)? })
    }

    /// Returns whether the backend must use the name verbatim, without a prefix or mapping.
    pub fn is_physical(&self) -> bool {
        self.is_physical
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the text of the name without copying it.
    pub(crate) fn shared(&self) -> Arc<str> {
        self.text.clone()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", crate::error::printable_name(&self.text))
    }
}

/// How a name becomes a physical name, such as a file or a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum NameRule {
    /// Maps names like the .NET DistributedLock library, so that both libraries can share locks on the backends whose
    /// pages say so. If that library maps two names to the same physical name, so does this rule.
    #[default]
    DotNet,
    /// Keeps different names apart, unless their hashes collide. That is practically impossible, except with
    /// PostgreSQL's keys of 64 bits: among a million names, the odds are 1 in 37 million.
    Strict,
    /// The name itself is the physical name. The caller must choose a valid one.
    Exact,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn bad_names_are_refused() {
        for bad in ["", "a\0b", &"x".repeat(1 << 20)] {
            assert_eq!(Name::new(bad).unwrap_err().kind(), ErrorKind::InvalidName);
        }
        assert_eq!(Name::new("x".repeat(10_000)).unwrap().as_str().len(), 10_000);
        assert_ne!(Name::new("é").unwrap(), Name::new("e\u{301}").unwrap());
    }
}
