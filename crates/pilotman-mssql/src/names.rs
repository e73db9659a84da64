//! Maps lock names to `sp_getapplock` resource names (*resources*). "The .NET library" is DistributedLock.
//!
//! The .NET rule for names comes from [DistributedLock's source].
//!
//! [DistributedLock's source]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.SqlServer/SqlDistributedLock.cs

use std::fmt::Write;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use pilotman_core::{Error, NameRule, Primitive, Result, Target};
use sha2::{Digest, Sha256, Sha512};

/// The longest resource that the server accepts, in UTF-16 units.
const MAX_UNITS: usize = 255;
/// The length of the hash that the .NET library appends to long names.
const DOTNET_HASH_LENGTH: usize = 88;
/// The length of the readable prefix in the .NET library's semaphore names.
const DOTNET_PREFIX_LENGTH: usize = 12;
/// The suffix of the .NET library's semaphore names.
const DOTNET_SEMAPHORE_SUFFIX: &str = "semaphore";
/// Marks a truncated resource name.
pub(crate) const ELLIPSIS: char = '…';
/// How many UTF-16 units of a resource name the server's views show. This backend's hashed names are never longer.
pub(crate) const VISIBLE_UNITS: usize = 32;
/// The maximum number of digits in a permit number.
const MAX_PERMIT_DIGITS: usize = 10;

/// The resource of a target on the server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Resource {
    /// The resource. For a semaphore, the common prefix of its permits' resources.
    pub(crate) name: Arc<str>,
    /// For a semaphore, the *gate*: the resource at which its waiters queue.
    pub(crate) gate: Option<Arc<str>>,
}

/// The options that map targets to resources.
#[derive(Debug, Clone)]
pub(crate) struct Naming {
    pub(crate) rule: NameRule,
    pub(crate) prefix: String,
    /// Whether a reader-writer lock uses the same resource as the mutex of the same name, as in the .NET library.
    pub(crate) dotnet_rw: bool,
}

impl Naming {
    /// Returns the resource of a target.
    pub(crate) fn resource(&self, target: &Target) -> Result<Resource> {
        if target.name.is_physical() {
            return physical(target);
        }
        let name = format!("{}{}", self.prefix, target.name.as_str());
        let without_gate = |name: String| Resource { name: name.into(), gate: None };
        Ok(match target.primitive {
            Primitive::Mutex => without_gate(resource_name(&name, self.rule)?),
            Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => {
                if self.dotnet_rw {
                    without_gate(resource_name(&name, self.rule)?)
                } else {
                    without_gate(hashed('r', &name, VISIBLE_UNITS))
                }
            }
            Primitive::Permit(_) => match self.rule {
                NameRule::DotNet => {
                    let base = dotnet_semaphore(&name);
                    let gate = dotnet_gate(&base).into();
                    Resource { name: base.into(), gate: Some(gate) }
                }
                _ => Resource {
                    name: hashed('s', &name, VISIBLE_UNITS - MAX_PERMIT_DIGITS).into(),
                    gate: Some(hashed('g', &name, VISIBLE_UNITS).into()),
                },
            },
        })
    }
}

impl Resource {
    /// Returns the resource of a permit.
    pub(crate) fn permit(&self, number: i64) -> String {
        format!("{}{number}", self.name)
    }
}

/// Returns the resource for a physical name.
fn physical(target: &Target) -> Result<Resource> {
    let name = target.name.as_str();
    let gate = match target.primitive {
        Primitive::Permit(_) if !name.ends_with(DOTNET_SEMAPHORE_SUFFIX) => {
            return Err(Error::unsupported("the physical name of this semaphore doesn't show where its waiters queue")
                .with_advice("use the lock's name instead of its physical name"));
        }
        Primitive::Permit(_) => Some(dotnet_gate(name)),
        _ => None,
    };
    if name.ends_with(ELLIPSIS) && units(name) == VISIBLE_UNITS + 1 {
        return Err(Error::invalid_name("the server shows only the beginning of this resource")
            .with_advice("use the complete resource"));
    }
    Ok(Resource { name: exact(name)?.into(), gate: gate.map(Into::into) })
}

/// Returns the gate of a .NET semaphore: the resource at which its waiters queue.
fn dotnet_gate(base: &str) -> String {
    format!("busyWait_{base}")
}

/// Returns whether a resource in the server's views has the form of this backend's hashes. The beginning of a long
/// name can have that form too.
pub(crate) fn looks_hashed(resource: &str) -> bool {
    let is_base32 = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    resource.starts_with(['m', 'r', 's', 'g']) && resource.chars().all(is_base32)
}

/// Returns the `sp_getapplock` resource name of a mutex. Use it to acquire the lock on your own connection.
///
/// # Errors
///
/// `InvalidName` if the rule is [`NameRule::Exact`] and the name is not a valid resource.
pub fn resource_name(name: &str, rule: NameRule) -> Result<String> {
    match rule {
        NameRule::Strict => Ok(hashed('m', name, VISIBLE_UNITS)),
        NameRule::Exact => exact(name),
        _ => Ok(dotnet(name)),
    }
}

/// Maps a name like the .NET library, which changes only names that are too long.
fn dotnet(name: &str) -> String {
    if units(name) <= MAX_UNITS {
        return name.to_owned();
    }
    // The .NET library cuts by UTF-16 units. Half of a surrogate pair is sent as a replacement character.
    let start: Vec<u16> = name.encode_utf16().take(MAX_UNITS - DOTNET_HASH_LENGTH).collect();
    String::from_utf16_lossy(&start) + &BASE64_STANDARD.encode(Sha512::digest(name.as_bytes()))
}

/// Maps a semaphore's name like the .NET library: the escaped prefix, a hash, and a suffix.
fn dotnet_semaphore(name: &str) -> String {
    let mut text = String::new();
    for unit in name.encode_utf16() {
        if text.len() >= DOTNET_PREFIX_LENGTH {
            break;
        }
        match char::from_u32(u32::from(unit)) {
            Some(c) if c.is_ascii_alphanumeric() => text.push(c),
            _ => write!(text, "{unit:x}").unwrap_or_default(),
        }
    }
    text.truncate(DOTNET_PREFIX_LENGTH);
    text + &hex::encode(Sha256::digest(name.as_bytes())) + DOTNET_SEMAPHORE_SUFFIX
}

/// Returns a resource made of the letter `kind` and a hash of the name, short enough for the server's views.
fn hashed(kind: char, name: &str, length: usize) -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let mut hash = Sha256::new();
    hash.update(b"pilotman\0");
    hash.update([kind as u8, 0]);
    hash.update(name.as_bytes());
    let digest = hash.finalize();
    let bit = |index: usize| digest.get(index / 8).map_or(0, |byte| usize::from(byte >> (7 - index % 8) & 1));
    let character =
        |index: usize| char::from(ALPHABET[(0..5).fold(0, |value, offset| value << 1 | bit(index * 5 + offset))]);
    std::iter::once(kind).chain((0..length - 1).map(character)).collect()
}

/// Returns the name itself if the server accepts it.
fn exact(name: &str) -> Result<String> {
    let bad = |why: &str| {
        Error::invalid_name(format!("an exact name {why}"))
            .with_advice("use another name, or map it with names=dotnet or names=strict")
    };
    match units(name) {
        0 => Err(bad("can't be empty")),
        1..=MAX_UNITS => Ok(name.to_owned()),
        units => Err(bad(&format!("can have at most {MAX_UNITS} characters (UTF-16), not {units}"))),
    }
}

/// Returns the length of `name` in UTF-16 units.
fn units(name: &str) -> usize {
    name.encode_utf16().count()
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use pilotman_core::Name;
    use proptest::prelude::*;

    use super::*;

    fn naming(rule: NameRule) -> Naming {
        Naming { rule, prefix: String::new(), dotnet_rw: false }
    }

    fn target(name: &str, primitive: Primitive) -> Target {
        Target { name: Name::new(name).unwrap(), primitive }
    }

    fn permit() -> Primitive {
        Primitive::Permit(NonZeroU32::new(3).unwrap())
    }

    #[test]
    fn names_match_the_dotnet_library() {
        for name in ["abc", "ABC", "\\", "é", &"x".repeat(255), &"🚂".repeat(127)] {
            assert_eq!(dotnet(name), name);
        }
        let long = dotnet(&"a".repeat(256));
        assert_eq!(units(&long), 255);
        assert!(long.starts_with(&"a".repeat(167)) && long.ends_with("=="), "{long}");
    }

    #[test]
    fn semaphores_match_the_dotnet_library() {
        for (name, expected) in [
            ("", "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855semaphore"),
            ("a_simple_name", "a5fsimple5fn5becacaa1afce7173bf71d20caf31364c2b10c21f7490c942fdc45467aba2d2asemaphore"),
            ("a", "aca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bbsemaphore"),
            ("A", "A559aead08264d5795d3909718cdd05abd49572e84fe55590eef31a88a08fdffdsemaphore"),
            ("!?#", "213f231be5b6313c68d3c674c3b17246eaaa3222fe5bc23d9173ac6f58319c6004d6bfsemaphore"),
        ] {
            assert_eq!(dotnet_semaphore(name), expected);
        }
        assert_eq!(dotnet_semaphore(&"x".repeat(1000)).len(), 85);
    }

    #[test]
    fn truncated_surrogate_pair_becomes_a_replacement_character() {
        let name = format!("{}🚂{}", "a".repeat(166), "b".repeat(200));
        assert!(dotnet(&name).starts_with(&format!("{}\u{fffd}", "a".repeat(166))));
    }

    #[test]
    fn exact_names_are_accepted_or_refused() {
        let long = "x".repeat(256);
        assert_eq!(exact("a b/Ü").unwrap(), "a b/Ü");
        assert_eq!(exact(&long[1..]).unwrap(), long[1..]);
        for bad in ["", &long, &"🚂".repeat(128)] {
            assert_eq!(exact(bad).unwrap_err().kind(), pilotman_core::ErrorKind::InvalidName);
        }
    }

    #[test]
    fn primitives_of_one_name_have_different_resources() {
        for rule in [NameRule::DotNet, NameRule::Strict, NameRule::Exact] {
            let resource_of = |primitive| naming(rule).resource(&target("x", primitive)).unwrap();
            let mutex = resource_of(Primitive::Mutex);
            let rw = resource_of(Primitive::Read);
            let semaphore = resource_of(permit());
            assert_eq!(rw, resource_of(Primitive::Write));
            assert_eq!(rw, resource_of(Primitive::UpgradeableRead));
            assert_ne!(mutex.name, rw.name);
            let names = [Some(semaphore.name.clone()), semaphore.gate];
            assert!(!names.contains(&Some(mutex.name)) && !names.contains(&Some(rw.name)));
        }
        let dotnet = Naming { dotnet_rw: true, ..naming(NameRule::DotNet) };
        assert_eq!(&*dotnet.resource(&target("x", Primitive::Read)).unwrap().name, "x");
    }

    proptest! {
        #[test]
        fn resources_are_never_too_long(name in "\\PC{1,300}") {
            for rule in [NameRule::DotNet, NameRule::Strict] {
                for primitive in [Primitive::Mutex, Primitive::Write, permit()] {
                    let resource = naming(rule).resource(&target(&name, primitive)).unwrap();
                    let longest = match primitive {
                        Primitive::Permit(_) => resource.permit(i64::from(u32::MAX - 1)),
                        _ => resource.name.to_string(),
                    };
                    prop_assert!((1..=MAX_UNITS).contains(&units(&longest)), "{longest}");
                    prop_assert!(resource.gate.is_none_or(|gate| units(&gate) <= MAX_UNITS));
                    prop_assert!(rule == NameRule::DotNet || !matches!(primitive, Primitive::Permit(_)) || longest.len() <= VISIBLE_UNITS);
                }
            }
        }

        #[test]
        fn different_strict_names_have_different_resources(one in "\\PC{1,80}", other in "\\PC{1,80}") {
            let resource_of = |name: &str| resource_name(name, NameRule::Strict).unwrap();
            prop_assert_eq!(one == other, resource_of(&one) == resource_of(&other));
        }
    }
}
