//! Maps names to the `id` column.
//!
//! An id is printable ASCII without quotes and backslashes. So it needs no escaping in SQL, fits every database
//! encoding, and has no trailing space that a comparison could ignore.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use pilotman_core::{Error, Name, Result};
use pilotman_store::Family;
use sha2::{Digest, Sha256};

/// The length of the column on MySQL.
const MAX_LENGTH: usize = 255;
/// How much of a longer id stays readable before its hash.
const READABLE_LENGTH: usize = 190;

/// The bytes that aren't [plain](is_plain), and those that mark an escape or a hash.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'\'').add(b'\\').add(b'%').add(b'#');

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !b"'\\".contains(&byte)
}

/// Returns `FAMILY:NAME`, percent-encoded. A longer id than the column takes ends in `#` and the SHA-256 of the name.
pub(super) fn for_lock(name: &Name, family: Family) -> Result<String> {
    if name.is_physical() {
        return check(name.as_str()).map(str::to_owned);
    }
    let mut id = format!("{}:{}", family.as_str(), utf8_percent_encode(name.as_str(), ESCAPED));
    if id.len() > MAX_LENGTH {
        id = format!("{}#{}", &id[..READABLE_LENGTH], hex::encode(Sha256::digest(name.as_str())));
    }
    Ok(id)
}

/// Returns the id if it can stand between quotes in SQL.
pub(super) fn check(id: &str) -> Result<&str> {
    if id.len() <= MAX_LENGTH && id.bytes().all(is_plain) {
        Ok(id)
    } else {
        Err(Error::invalid_name("the physical name is not an id of the lock table")
            .with_advice("use the id that `pilotman name` prints"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> String {
        for_lock(&Name::new(name).unwrap(), Family::Mutex).unwrap()
    }

    #[test]
    fn ids_keep_their_stored_form() {
        assert_eq!(id("Invoice:42"), "mutex:Invoice:42");
        assert_eq!(id("é '\\%#"), "mutex:%C3%A9%20%27%5C%25%23");
        assert_eq!(id(&"x".repeat(249)), format!("mutex:{}", "x".repeat(249)));
        let hash = hex::encode(Sha256::digest("x".repeat(250)));
        assert_eq!(id(&"x".repeat(250)), format!("mutex:{}#{hash}", "x".repeat(184)));
    }

    #[test]
    fn physical_names_must_be_ids() {
        let physical = |name: &str| for_lock(&Name::physical(name).unwrap(), Family::Mutex);
        let long = id(&"é".repeat(1000));
        assert_eq!(physical(&long).unwrap(), long);
        for invalid in ["a'b", "a\\", "a ", "é", &"x".repeat(256)] {
            assert!(physical(invalid).is_err(), "{invalid}");
        }
    }
}
