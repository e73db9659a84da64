//! Maps lock names and primitives to table keys and physical names.

use pilotman_core::{Error, NameRule, Primitive, Result, Target};
use sha2::{Digest, Sha256};

use super::layout::{BUCKETS, MUTEX, PERMIT, READ, WRITE};
use super::table::TablePath;
use crate::names;

/// Identifies a lock in the table by a key hashed from its name and primitive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LockId {
    pub(crate) key: [u64; 2],
    /// The primitive, as stored in an entry: [`MUTEX`], [`READ`], [`WRITE`] or [`PERMIT`].
    pub(crate) kind: u32,
    /// The number of permits of a semaphore; 1 for a mutex or write lock, and 0 for a read lock.
    pub(crate) limit: u32,
    /// The lock's name. Empty if the lock was selected by its physical name.
    pub(crate) name: Box<str>,
}

/// The separate namespaces for lock names. A mutex, a reader-writer lock and a semaphore with the same name are
/// independent of each other.
pub(crate) const DOMAINS: [&str; 3] = ["mutex", "rw", "permit"];

/// Returns which of the [`DOMAINS`] an entry's kind belongs to.
pub(crate) fn domain(kind: u32) -> &'static str {
    match kind {
        READ | WRITE => "rw",
        PERMIT => "permit",
        _ => "mutex",
    }
}

/// Returns the name of the primitive, as shown to users.
pub(crate) fn primitive_name(kind: u32) -> &'static str {
    match kind {
        READ => "read",
        WRITE => "write",
        PERMIT => "permit",
        _ => "mutex",
    }
}

impl LockId {
    pub(crate) fn new(rule: NameRule, location: &TablePath, target: &Target) -> Result<Self> {
        let (kind, limit) = match target.primitive {
            Primitive::Mutex => (MUTEX, 1),
            Primitive::Read => (READ, 0),
            Primitive::Write => (WRITE, 1),
            Primitive::Permit(permits) => (PERMIT, permits.get()),
            Primitive::UpgradeableRead => {
                return Err(Error::unsupported("the os backend does not support upgradeable reads"));
            }
        };
        let name = target.name.as_str();
        if target.name.is_physical() {
            Ok(Self { key: parse_physical_name(location, domain(kind), name)?, kind, limit, name: "".into() })
        } else {
            Ok(Self { key: key(rule, domain(kind), name)?, kind, limit, name: name.into() })
        }
    }

    pub(crate) fn bucket(&self) -> usize {
        bucket(self.key)
    }
}

pub(crate) fn bucket(key: [u64; 2]) -> usize {
    (key[0] % BUCKETS as u64) as usize
}

/// Returns a lock's key: the first 128 bits of a SHA-256 hash. Among n names, the collision probability is n² / 2¹²⁹.
pub(crate) fn key(rule: NameRule, domain: &str, name: &str) -> Result<[u64; 2]> {
    let (rule, physical) = match rule {
        NameRule::DotNet => ("dotnet", names::dotnet(name)),
        NameRule::Strict => ("strict", name.to_owned()),
        NameRule::Exact => ("exact", name.to_owned()),
        _ => return Err(Error::unsupported("the os backend doesn't support this name rule")),
    };
    let mut hash = Sha256::new();
    for part in [rule, domain] {
        hash.update(part.as_bytes());
        hash.update([0]);
    }
    hash.update(physical.as_bytes());
    let digest = hash.finalize();
    let word = |offset: usize| digest[offset..offset + 8].iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    Ok([word(0), word(8)])
}

/// Returns the physical name of a lock.
pub(crate) fn physical_name(location: &TablePath, domain: &str, key: [u64; 2]) -> String {
    format!("{}#{domain}-{}", location.path.display(), hex(key))
}

/// Parses a name that [`physical_name`] returned.
fn parse_physical_name(location: &TablePath, domain: &str, name: &str) -> Result<[u64; 2]> {
    let table_and_key = name.rsplit_once(&format!("#{domain}-")).and_then(|(table, key)| {
        let word = |range| u64::from_str_radix(key.get(range)?, 16).ok();
        Some((table, [word(0..16)?, word(16..32)?]))
    });
    match table_and_key {
        Some((table, key)) if physical_name(location, domain, key) == name || table.is_empty() => Ok(key),
        Some((_, key)) if name.ends_with(&hex(key)) => Err(Error::invalid_name(format!(
            "the physical name belongs to another lock table; this one is {}",
            location.path.display()
        ))),
        _ => Err(Error::invalid_name(format!("this is not the physical name of a '{domain}' lock of the os backend"))
            .with_advice("use the name that `pilotman name` prints")),
    }
}

/// Formats a key for physical names.
pub(crate) fn hex(key: [u64; 2]) -> String {
    format!("{:016x}{:016x}", key[0], key[1])
}
