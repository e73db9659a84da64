//! Maps lock names to the names of Leases.

use pilotman_core::{Error, Name, Result};
use pilotman_store::Family;
use sha2::{Digest, Sha256};

/// Ends every mapped name. A lock name that ends with it is mapped too, so it can't collide with another lock.
const SUFFIX: &str = ".pilotman";
const MAX_LEASE_NAME: usize = 253;
const MAX_NAMESPACE: usize = 63;
/// How many characters of a mapped name stay readable.
const MAX_READABLE: usize = 40;
const HASH_BYTES: usize = 16;

/// Returns the name of a lock's Lease. A mutex keeps a valid name, because client-go uses that Lease.
pub(crate) fn lease_name(name: &Name, family: Family) -> Result<String> {
    let text = name.as_str();
    let is_valid = text.len() <= MAX_LEASE_NAME && text.split('.').all(is_label);
    if is_valid && (name.is_physical() || family == Family::Mutex && !text.ends_with(SUFFIX)) {
        return Ok(text.to_owned());
    }
    if name.is_physical() {
        return Err(Error::invalid_name("this is not the name of a Lease")
            .with_advice("use at most 253 lower-case letters, digits, dashes and dots"));
    }
    let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let mut readable = words.join("-").to_ascii_lowercase();
    readable.truncate(MAX_READABLE);
    let hash = hex::encode(&Sha256::digest(text)[..HASH_BYTES]);
    Ok(format!("{readable}-{hash}.{}{SUFFIX}", family.as_str()).trim_start_matches('-').to_owned())
}

pub(crate) fn check_namespace(namespace: &str) -> Result<()> {
    if namespace.len() <= MAX_NAMESPACE && is_label(namespace) {
        return Ok(());
    }
    Err(Error::misconfigured("the namespace is not a valid name").with_advice(
        "use at most 63 lower-case letters, digits and dashes; the kubeconfig or the pod names the server",
    ))
}

fn is_label(text: &str) -> bool {
    let has_valid_ends = !text.is_empty() && !text.starts_with('-') && !text.ends_with('-');
    has_valid_ends && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(name: &str, family: Family) -> String {
        lease_name(&Name::new(name).unwrap(), family).unwrap()
    }

    #[test]
    fn stored_names_are_stable() {
        assert_eq!(map("my-app.leader", Family::Mutex), "my-app.leader");
        assert_eq!(map("Invoice:42", Family::Mutex), "invoice-42-cfa6e3fc95e884360cc656eb2987dea4.mutex.pilotman");
        assert_eq!(map("a", Family::RwLock), "a-ca978112ca1bbdcafac231b39a23dc4d.rw.pilotman");
        assert_eq!(map("日本", Family::Semaphore), "cf2abf0c5be326cb922a70f8163f9107.semaphore.pilotman");
    }

    #[test]
    fn mapped_name_is_another_lock_unless_it_is_physical() {
        let mapped = map("A", Family::Mutex);
        assert_ne!(map(&mapped, Family::Mutex), mapped);
        assert_eq!(lease_name(&Name::physical(&*mapped).unwrap(), Family::Mutex).unwrap(), mapped);
        assert!(lease_name(&Name::physical("a/b").unwrap(), Family::Mutex).is_err());
    }
}
