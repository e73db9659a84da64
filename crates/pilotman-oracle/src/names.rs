//! Maps lock names to `DBMS_LOCK` names.
//!
//! The .NET rule for names comes from [DistributedLock's source].
//!
//! [DistributedLock's source]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.Oracle/OracleDistributedLock.cs

use std::fmt;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use pilotman_core::{Error, NameRule, Primitive, Result};
use sha2::{Digest, Sha256, Sha512};

use crate::options::Oracle;

/// The maximum length of a name. The .NET library counts UTF-16 units, but the server counts bytes.
const MAX_LENGTH: usize = 128;
/// The length of the .NET library's hash, a base64-encoded SHA-512.
const DOTNET_HASH_LENGTH: usize = 88;
/// The length of the readable prefix of a name under `names=strict`.
const READABLE_CHARS: usize = 40;
/// The prefix of names that Oracle reserves.
const RESERVED_PREFIX: &str = "ORA$";
/// Marks the name of a semaphore, under every rule.
const SEMAPHORE: &str = ".sem";
/// Follows the name of a semaphore and a dot in the name of its gate. A permit has its number there.
const GATE: &str = "gate";

/// The physical name of a lock, as passed to `DBMS_LOCK`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LockName(Arc<str>);

impl fmt::Debug for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl LockName {
    /// Maps a lock's name to its physical name, according to the options in `oracle`.
    pub(crate) fn new(name: &str, primitive: Primitive, oracle: &Oracle) -> Result<Self> {
        let prefixed = format!("{}{name}", oracle.prefix);
        let is_mutex = primitive == Primitive::Mutex;
        let physical = match oracle.names {
            _ if matches!(primitive, Primitive::Permit(_)) => strict(&prefixed, SEMAPHORE),
            NameRule::Exact => exact(&prefixed)?,
            NameRule::Strict if is_mutex => strict(&prefixed, ""),
            NameRule::Strict => strict(&prefixed, ".rw"),
            _ if is_mutex || oracle.dotnet_rw => dotnet(&prefixed),
            _ => strict(&prefixed, ".rw"),
        };
        Ok(Self(physical.into()))
    }

    /// Treats `name` as a physical name, without a prefix or mapping.
    pub(crate) fn physical(name: &str) -> Result<Self> {
        Ok(Self(exact(name)?.into()))
    }

    /// Returns every physical name that a mutex can have. `name` includes the prefix.
    pub(crate) fn of_mutex_by_any_rule(name: &str) -> [String; 2] {
        // A name that is valid as an exact or a physical name is unchanged under the rule of .NET.
        [dotnet(name), strict(name, "")]
    }

    /// Fails unless this is the name of a semaphore, as a physical name may not be.
    pub(crate) fn ensure_semaphore(&self) -> Result<()> {
        if is_semaphore(&self.0) && self.permit(u32::MAX).0.len() <= MAX_LENGTH {
            Ok(())
        } else {
            Err(Error::invalid_name("this is not the physical name of a semaphore")
                .with_advice("use the lock's name, or the physical name that `pilotman list` shows"))
        }
    }

    /// Returns the lock for a permit of this semaphore.
    pub(crate) fn permit(&self, number: u32) -> Self {
        Self(format!("{}.{number}", self.0).into())
    }

    /// Returns the lock at which the waiters for this semaphore queue.
    pub(crate) fn gate(&self) -> Self {
        Self(format!("{}.{GATE}", self.0).into())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

fn is_semaphore(name: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(start, hash)| start.ends_with(SEMAPHORE) && hash.len() == 64)
}

/// Returns the semaphore that a lock is a part of, and whether that lock is its gate.
pub(crate) fn semaphore_of(lock: &str) -> Option<(&str, bool)> {
    let (semaphore, part) = lock.rsplit_once('.')?;
    (is_semaphore(semaphore) && (part == GATE || part.parse::<u32>().is_ok())).then_some((semaphore, part == GATE))
}

/// Maps a name as the .NET library does. If the result exceeds 128 bytes, uses [`strict`] instead: the server rejects
/// such a name when .NET sends it, so there is no .NET lock to stay compatible with.
fn dotnet(name: &str) -> String {
    let mapped = if name.encode_utf16().count() <= MAX_LENGTH {
        name.to_owned()
    } else {
        // Cut by UTF-16 units, as in .NET: half a surrogate pair is sent as a replacement character.
        let start: Vec<u16> = name.encode_utf16().take(MAX_LENGTH - DOTNET_HASH_LENGTH).collect();
        String::from_utf16_lossy(&start) + &BASE64_STANDARD.encode(Sha512::digest(name.as_bytes()))
    };
    if mapped.len() <= MAX_LENGTH { mapped } else { strict(name, "") }
}

/// Returns a readable prefix, the marker `kind` (`.rw`, `.sem` or empty) and a hash of the name. The result is ASCII,
/// so no database character set can alter it.
fn strict(name: &str, kind: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' };
    let readable: String = name.chars().take(READABLE_CHARS).map(sanitize).collect();
    format!("{readable}{kind}.{}", hex::encode(Sha256::digest(name.as_bytes())))
}

/// Returns the name unchanged, or an error if the server doesn't support it.
fn exact(name: &str) -> Result<String> {
    let invalid = |why: &str| {
        Error::invalid_name(format!("an exact name {why}"))
            .with_advice("choose another name, or let pilotman map it (names=dotnet or names=strict)")
    };
    if name.is_empty() {
        return Err(invalid("can't be empty"));
    }
    if name.len() > MAX_LENGTH {
        return Err(invalid("can have at most 128 bytes"));
    }
    if name.get(..RESERVED_PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(RESERVED_PREFIX)) {
        return Err(invalid("can't start with ORA$, which Oracle reserves"));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mapped(name: &str, rule: NameRule, primitive: Primitive) -> String {
        let oracle = Oracle::new("h/S").unwrap().names(rule);
        LockName::new(name, primitive, &oracle).unwrap().as_str().to_owned()
    }

    fn mutex(name: &str, rule: NameRule) -> String {
        mapped(name, rule, Primitive::Mutex)
    }

    #[test]
    fn names_match_the_dotnet_library() {
        // A name of up to 128 UTF-16 units is unchanged. A longer one becomes its first 40 units, followed by its
        // SHA-512 in base64.
        for name in ["abc", "ABC", "\\", "a b", &"a".repeat(128), &"\\".repeat(128)] {
            assert_eq!(mutex(name, NameRule::DotNet), name);
        }
        let long = "x".repeat(129);
        let expected = "x".repeat(40) + &BASE64_STANDARD.encode(Sha512::digest(long.as_bytes()));
        assert_eq!(mutex(&long, NameRule::DotNet), expected);
        assert_eq!(expected.len(), 128);
        assert!(expected.ends_with("=="));
        // The known hash of the empty string.
        assert!(
            BASE64_STANDARD
                .encode(Sha512::digest(b""))
                .starts_with("z4PhNX7vuL3xVChQ1m2AB9Yg5AULVxXcg/SpIdNs6c5H0NE8XYXysP+DGNKHfuwv")
        );
    }

    #[test]
    fn name_that_server_rejects_is_hashed() {
        let name = "é".repeat(100);
        let physical = mutex(&name, NameRule::DotNet);
        assert!(physical.is_ascii() && physical.len() <= MAX_LENGTH, "{physical}");
        assert_eq!(mutex(&"é".repeat(64), NameRule::DotNet), "é".repeat(64));
    }

    #[test]
    fn mutex_and_rw_lock_differ_unless_dotnet_rw_is_set() {
        let name_for = |primitive| mapped("x", NameRule::DotNet, primitive);
        assert_ne!(name_for(Primitive::Mutex), name_for(Primitive::Write));
        assert_eq!(name_for(Primitive::Read), name_for(Primitive::Write));
        assert_eq!(name_for(Primitive::Read), name_for(Primitive::UpgradeableRead));
        let oracle = Oracle::new("h/S").unwrap().dotnet_rw(true);
        assert_eq!(LockName::new("x", Primitive::Write, &oracle).unwrap().as_str(), "x");
    }

    #[test]
    fn exact_names_are_kept_or_rejected() {
        assert_eq!(mutex("a b/ü", NameRule::Exact), "a b/ü");
        let oracle = Oracle::new("h/S").unwrap().names(NameRule::Exact);
        for invalid in ["", "ORA$x", "ora$x", &"x".repeat(129), &"é".repeat(65)] {
            let error = LockName::new(invalid, Primitive::Mutex, &oracle).unwrap_err();
            assert_eq!(error.kind(), pilotman_core::ErrorKind::InvalidName, "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn every_name_maps_to_a_valid_name(name in "\\PC{1,200}") {
            for rule in [NameRule::DotNet, NameRule::Strict] {
                for primitive in [Primitive::Mutex, Primitive::Write] {
                    let mapped = mapped(&name, rule, primitive);
                    prop_assert!(!mapped.is_empty() && mapped.len() <= MAX_LENGTH, "{mapped}");
                }
            }
        }

        #[test]
        fn parts_of_a_semaphore_are_valid_and_recognized(name in "\\PC{1,200}") {
            let primitive = Primitive::Permit(std::num::NonZeroU32::MAX);
            let semaphore = LockName::physical(&mapped(&name, NameRule::Exact, primitive)).unwrap();
            prop_assert!(semaphore.ensure_semaphore().is_ok());
            for (part, is_gate) in [(semaphore.permit(u32::MAX), false), (semaphore.gate(), true)] {
                prop_assert!(part.as_str().len() <= MAX_LENGTH);
                prop_assert_eq!(semaphore_of(part.as_str()), Some((semaphore.as_str(), is_gate)));
            }
        }

        #[test]
        fn strict_names_differ(one in "\\PC{1,80}", other in "\\PC{1,80}") {
            let (mapped_one, mapped_other) = (mutex(&one, NameRule::Strict), mutex(&other, NameRule::Strict));
            prop_assert_eq!(one == other, mapped_one == mapped_other);
        }
    }
}
