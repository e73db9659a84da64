//! Maps lock names to `GET_LOCK` names.
//!
//! The .NET rule for names comes from [DistributedLock's source].
//!
//! [DistributedLock's source]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.MySql/MySqlDistributedLock.cs

use std::sync::Arc;

use pilotman_core::{Error, NameRule, Result};
use sha2::{Digest, Sha256, Sha512};

/// The start of each [`mark`].
pub const MARK_START: &str = "pilotman.mark.";
/// The longest name that both servers accept, in UTF-16 units.
const MAX_UTF16_UNITS: usize = 64;
/// The longest name that MariaDB accepts, in bytes.
const MAX_EXACT_BYTES: usize = 192;
/// The length of the .NET library's hash.
const DOTNET_HASH_LENGTH: usize = 32;
/// The length of the readable prefix with `names=strict`.
const READABLE_LENGTH: usize = 11;

/// A lock's name on the server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LockName {
    on_mariadb: Arc<str>,
    /// The name on MySQL, if it differs. MySQL refuses characters outside the Basic Multilingual Plane; MariaDB accepts
    /// them.
    on_mysql: Option<Arc<str>>,
}

impl LockName {
    /// Maps `name` with this rule.
    pub fn new(name: &str, rule: NameRule) -> Result<Self> {
        let on_mariadb = match rule {
            NameRule::Strict => strict(name),
            NameRule::Exact => exact(name)?,
            _ => dotnet(name),
        };
        let is_outside_bmp = |c: char| c.len_utf16() > 1;
        let on_mysql = (rule != NameRule::Exact && on_mariadb.contains(is_outside_bmp)).then(|| {
            let prefix: String =
                on_mariadb.chars().map(|c| if is_outside_bmp(c) { '_' } else { c }).take(DOTNET_HASH_LENGTH).collect();
            (prefix + &dotnet_hash(name)).into()
        });
        Ok(Self { on_mariadb: on_mariadb.into(), on_mysql })
    }

    /// Returns the name used on MariaDB. MySQL uses the same name unless it contains unsupported characters.
    pub fn as_str(&self) -> &str {
        &self.on_mariadb
    }

    /// Returns the name on this kind of server.
    pub fn on_server(&self, is_mariadb: bool) -> &str {
        match &self.on_mysql {
            Some(name) if !is_mariadb => name,
            _ => &self.on_mariadb,
        }
    }
}

/// Returns the start of the name with which a session marks itself with these facts. Its connection id follows.
pub fn mark(facts: &[&str]) -> String {
    format!("{MARK_START}{}.", hex::encode(&Sha256::digest(facts.join("\0"))[..8]))
}

/// Maps a name as the .NET library does.
fn dotnet(name: &str) -> String {
    let lower: String = name.chars().map(lower).collect();
    if lower == name && utf16_units(name) <= MAX_UTF16_UNITS {
        return lower;
    }
    // The .NET library truncates by UTF-16 units. If that splits a surrogate pair, the remaining half is sent as
    // U+FFFD.
    let start: Vec<u16> = lower.encode_utf16().take(MAX_UTF16_UNITS - DOTNET_HASH_LENGTH).collect();
    String::from_utf16_lossy(&start) + &dotnet_hash(name)
}

/// Returns the first 160 bits of SHA-512 in base 32, least significant bits first.
fn dotnet_hash(name: &str) -> String {
    let digest = Sha512::digest(name.as_bytes());
    let bit = |index: usize| usize::from(digest[index / 8] >> (index % 8) & 1);
    base32(DOTNET_HASH_LENGTH, |index| (0..5).fold(0, |value, offset| value | bit(index * 5 + offset) << offset))
}

/// Returns `length` base-32 digits. `value` returns the value of the digit at an index.
fn base32(length: usize, value: impl Fn(usize) -> usize) -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    (0..length).map(|index| char::from(ALPHABET[value(index) % 32])).collect()
}

/// Returns the start of the name and a hash of the whole name.
fn strict(name: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c.to_ascii_lowercase() } else { '_' };
    let readable: String = name.chars().take(READABLE_LENGTH).map(sanitize).collect();
    let digest = Sha256::digest(name.as_bytes());
    let bit = |index: usize| digest.get(index / 8).map_or(0, |byte| usize::from(byte >> (7 - index % 8) & 1));
    // The 256 bits of the digest need 52 digits of 5 bits.
    let hash = base32(52, |index| (0..5).fold(0, |value, offset| value << 1 | bit(index * 5 + offset)));
    format!("{readable}.{hash}")
}

/// Returns the name unchanged if it fits MariaDB's length limit. MySQL enforces its own, lower limit.
fn exact(name: &str) -> Result<String> {
    let bad = |why: &str| {
        Error::invalid_name(format!("an exact name {why}"))
            .with_advice("use another name, or map it with names=dotnet or names=strict")
    };
    if name.is_empty() {
        return Err(bad("can't be empty"));
    }
    if name.len() > MAX_EXACT_BYTES {
        return Err(bad("can have at most 192 bytes, and at most 64 characters on MySQL"));
    }
    Ok(name.to_owned())
}

fn utf16_units(name: &str) -> usize {
    name.encode_utf16().count()
}

/// Lowercases a character as .NET's invariant culture does: the result is always one character.
fn lower(c: char) -> char {
    let mut lower = c.to_lowercase();
    match (lower.next(), lower.next()) {
        (Some(lower), None) => lower,
        _ => c,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mapped(name: &str, rule: NameRule) -> String {
        LockName::new(name, rule).unwrap().as_str().to_owned()
    }

    #[test]
    fn names_match_the_dotnet_library() {
        for (name, expected) in [
            ("abc", "abc".to_owned()),
            ("ABC", "abczj4qr6tvn4a3kmgq4bukhowqyfrlxsb3".to_owned()),
            ("\\", "\\".to_owned()),
            (&"a".repeat(64), "a".repeat(64)),
            (&"\\".repeat(64), "\\".repeat(64)),
            (&"x".repeat(65), "x".repeat(32) + "gkd2zq6c6ey6mhs45clqg7vij6ycgo43"),
        ] {
            assert_eq!(mapped(name, NameRule::DotNet), expected);
        }
        assert_eq!(dotnet_hash(""), "p6ad62yppho33ytkibum5wbqhqvbcsxa");
    }

    /// Releases recognize each other's sessions by these names.
    #[test]
    fn marks_keep_their_stored_form() {
        assert_eq!(
            [mark(&[""]), mark(&["", "shop"])],
            ["pilotman.mark.e3b0c44298fc1c14.", "pilotman.mark.b30734b4719efd3d."]
        );
    }

    #[test]
    fn lower_case_is_always_one_character() {
        // The Unicode lower case of `İ` has two characters, so .NET leaves it unchanged.
        assert_eq!(mapped("İ", NameRule::DotNet), "İ");
        assert_ne!(mapped("É", NameRule::DotNet), mapped("é", NameRule::DotNet));
        assert_eq!(mapped("é", NameRule::DotNet), "é");
    }

    #[test]
    fn truncated_surrogate_pair_becomes_a_replacement_character() {
        let name = format!("{}🚂{}", "a".repeat(31), "b".repeat(40));
        assert!(mapped(&name, NameRule::DotNet).starts_with(&format!("{}\u{fffd}", "a".repeat(31))));
    }

    #[test]
    fn names_for_mysql_stay_in_the_basic_plane() {
        let name = LockName::new("🚂", NameRule::DotNet).unwrap();
        assert_eq!(name.on_server(true), "🚂");
        assert_eq!(name.on_server(false), format!("_{}", dotnet_hash("🚂")));
        let name = LockName::new("plain", NameRule::DotNet).unwrap();
        assert_eq!(name.on_server(false), name.on_server(true));
    }

    #[test]
    fn exact_names_are_accepted_or_refused() {
        assert_eq!(mapped("a b/ü", NameRule::Exact), "a b/ü");
        for accepted in ["Flyway-1", "LOCKS.TABLE", "É", &"x".repeat(192)] {
            assert_eq!(mapped(accepted, NameRule::Exact), accepted);
        }
        for bad in ["", &"x".repeat(193)] {
            let error = LockName::new(bad, NameRule::Exact).unwrap_err();
            assert_eq!(error.kind(), pilotman_core::ErrorKind::InvalidName, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn mapped_names_fit_both_servers(name in "\\PC{1,80}") {
            for rule in [NameRule::DotNet, NameRule::Strict] {
                let mapped = LockName::new(&name, rule).unwrap();
                for physical in [mapped.on_server(true), mapped.on_server(false)] {
                    prop_assert!(utf16_units(physical) <= MAX_UTF16_UNITS && physical.len() <= 192, "{physical}");
                    prop_assert!(physical.chars().all(|c| lower(c) == c));
                }
                prop_assert!(mapped.on_server(false).chars().all(|c| c.len_utf16() == 1));
            }
        }

        #[test]
        fn strict_names_differ(one in "\\PC{1,80}", other in "\\PC{1,80}") {
            prop_assert_eq!(one == other, mapped(&one, NameRule::Strict) == mapped(&other, NameRule::Strict));
        }
    }
}
