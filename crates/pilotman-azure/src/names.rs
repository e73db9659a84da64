//! Maps lock names to blob names.
//!
//! The .NET rule for names comes from [DistributedLock's source].
//!
//! [DistributedLock's source]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.Azure/AzureBlobLeaseDistributedLock.cs

use azure_core::base64;
use pilotman_core::{Error, NameRule, Result};
use sha2::{Digest, Sha256, Sha512};

/// The folder of the locks with `locking=etag`, after the prefix.
pub(crate) const ETAG_FOLDER: &str = "pilotman-etag/";
/// The maximum length of a blob name, in UTF-16 units.
const MAX_UNITS: usize = 1024;
/// The maximum length in the emulator, as in the .NET library.
const MAX_UNITS_IN_EMULATOR: usize = 256;
/// URLs with this prefix belong to the emulator, as in the .NET library.
const EMULATOR_ENDPOINT: &str = "http://127.0.0.1:10000/devstoreaccount1";
/// The maximum number of slashes in a blob name.
const MAX_SLASHES: usize = 253;
/// Under the strict name rule, how many characters of a hashed name stay readable.
const READABLE_PREFIX_CHARS: usize = 100;
/// Under the strict name rule, longer names are hashed.
const MAX_PLAIN_LENGTH: usize = 200;

/// The name rule, prefix and limits of one container.
#[derive(Debug, Clone)]
pub(crate) struct Naming {
    rule: NameRule,
    prefix: String,
    max_units: usize,
}

impl Naming {
    /// Creates the mapping. `container_url` determines whether the emulator's length limit applies.
    pub(crate) fn new(rule: NameRule, prefix: &str, container_url: &str) -> Self {
        let max_units = if container_url.starts_with(EMULATOR_ENDPOINT) { MAX_UNITS_IN_EMULATOR } else { MAX_UNITS };
        Self { rule, prefix: prefix.to_owned(), max_units }
    }

    /// Returns the blob name of a lock.
    pub(crate) fn blob(&self, name: &str) -> Result<String> {
        match self.rule {
            NameRule::Strict => Ok(self.prefix.clone() + &strict(name)),
            NameRule::Exact => exact(format!("{}{name}", self.prefix), self.max_units),
            _ => Ok(dotnet(&format!("{}{name}", self.prefix), self.max_units)),
        }
    }

    /// Checks the name of a blob, and returns it unchanged.
    pub(crate) fn physical(&self, blob: &str) -> Result<String> {
        exact(blob.to_owned(), self.max_units)
    }

    /// Returns the name of the lock that a blob belongs to, unless the blob name contains a hash.
    pub(crate) fn lock_name(&self, blob: &str) -> Option<String> {
        let name = blob.strip_prefix(self.prefix.trim_start_matches('/'))?;
        let is_hashed = match self.rule {
            NameRule::Strict => name.contains('~'),
            // A SHA-512 hash in base 64 ends with `==`.
            _ => blob.ends_with("=="),
        };
        (!name.is_empty() && !is_hashed && self.blob(name).is_ok_and(|again| again == blob)).then(|| name.to_owned())
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }
}

/// Returns the name of the blob that stores a lock's record. `kind` is `election` or `job`. The lock's blob name is
/// hashed if the result would be too long.
pub(crate) fn record_blob(lock_blob: &str, kind: &str) -> String {
    let suffix = format!(".pm-{kind}");
    let room = MAX_UNITS - suffix.len();
    let base = if utf16_len(lock_blob) <= room { lock_blob.to_owned() } else { hashed(lock_blob, lock_blob, room) };
    base + &suffix
}

/// Returns the lock's blob for a result of [`record_blob`], unless the name is so long that it may be hashed.
pub(crate) fn lock_of_record(blob: &str) -> Option<&str> {
    [".pm-job", ".pm-election"]
        .into_iter()
        .find_map(|end| blob.strip_suffix(end))
        .filter(|_| utf16_len(blob) < MAX_UNITS)
}

/// Maps a name as the .NET library and the Azure SDK for .NET do.
fn dotnet(name: &str, max_units: usize) -> String {
    let valid = make_valid(name);
    let mapped = if valid == name && utf16_len(name) <= max_units { valid } else { hashed(&valid, name, max_units) };
    // Azure treats backslashes as slashes, and the SDK omits leading slashes.
    let mapped = mapped.replace('\\', "/");
    let mapped = mapped.trim_start_matches('/');
    // If Azure rejects any character, hash the name. The .NET library can't lock such a name, so there is no mapping
    // to match.
    if mapped.chars().any(is_forbidden) {
        let plain: String = mapped.chars().map(|c| if is_forbidden(c) { '_' } else { c }).collect();
        hashed(&plain, name, max_units)
    } else {
        mapped.to_owned()
    }
}

/// Replaces invalid endings and surplus slashes.
fn make_valid(name: &str) -> String {
    let mut valid = String::with_capacity(name.len());
    let mut slashes = 0;
    let mut chars = name.chars().peekable();
    while let Some(char) = chars.next() {
        let is_last = chars.peek().is_none();
        match char {
            '/' | '\\' => {
                slashes += 1;
                if slashes > MAX_SLASHES || is_last { valid.push_str("SLASH") } else { valid.push(char) }
            }
            '.' if is_last => valid.push_str("DOT"),
            char => valid.push(char),
        }
    }
    valid
}

/// Truncates `valid` as needed, and appends a hash of the original `name`.
fn hashed(valid: &str, name: &str, max_units: usize) -> String {
    let hash = base64::encode(Sha512::digest(name.as_bytes()));
    // Cut by UTF-16 units, as in .NET: half a surrogate pair is sent as a replacement character.
    let start: Vec<u16> = valid.encode_utf16().take(max_units - hash.len()).collect();
    String::from_utf16_lossy(&start) + &hash
}

/// Keeps *plain* names unchanged: short ones of letters, digits and `-_.`, with no dot at either end. Other names get a
/// `~` and a hash, so they can't collide with a plain name.
pub(crate) fn strict(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if name.len() <= MAX_PLAIN_LENGTH && name.chars().all(plain) && !name.ends_with('.') && !name.starts_with('.') {
        return name.to_owned();
    }
    let readable: String =
        name.chars().take(READABLE_PREFIX_CHARS).map(|c| if plain(c) && c != '.' { c } else { '_' }).collect();
    let digest = Sha256::digest(name.as_bytes());
    let hash = hex::encode(digest);
    format!("{readable}~{hash}")
}

/// Returns the name unchanged if it is a valid blob name that Azure doesn't alter.
fn exact(name: String, max_units: usize) -> Result<String> {
    let bad = |why: &str| {
        Error::invalid_name(format!("an exact name {why}"))
            .with_advice("choose another name, or let pilotman map it (names=dotnet or names=strict)")
    };
    if utf16_len(&name) > max_units {
        return Err(bad(&format!("can have at most {max_units} characters")));
    }
    if name.starts_with('/') || name.ends_with(['/', '.']) {
        return Err(bad("can't start with a slash, or end with a slash or dot"));
    }
    if name.contains('\\') {
        return Err(bad("can't contain backslashes, which Azure treats as slashes"));
    }
    if name.matches('/').count() > MAX_SLASHES {
        return Err(bad("can have at most 253 slashes"));
    }
    if name.chars().any(is_forbidden) {
        return Err(bad("can't contain characters that Azure rejects, such as control characters"));
    }
    Ok(name)
}

/// Returns whether this character is forbidden in blob names.
fn is_forbidden(c: char) -> bool {
    let code = u32::from(c);
    c.is_control()
        || (0xe000..=0xf8ff).contains(&code)
        || (0xfdd0..=0xfdef).contains(&code)
        || code & 0xfffe == 0xfffe
        || code >= 0xf_0000
}

fn utf16_len(name: &str) -> usize {
    name.encode_utf16().count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn naming_with(rule: NameRule) -> Naming {
        Naming::new(rule, "", "https://contoso.blob.core.windows.net/locks")
    }

    fn mapped(name: &str) -> String {
        naming_with(NameRule::DotNet).blob(name).unwrap()
    }

    fn sha(name: &str) -> String {
        base64::encode(Sha512::digest(name.as_bytes()))
    }

    #[test]
    fn names_match_the_dotnet_library() {
        for plain in ["a", "A", "a b", "ü/🚂", "a.b", &"x".repeat(1024)] {
            assert_eq!(mapped(plain), *plain, "{plain}");
        }
        for (name, start) in [(".", "DOT"), ("a.", "aDOT"), ("a/", "aSLASH"), ("a\\", "aSLASH"), ("a..", "a.DOT")] {
            assert_eq!(mapped(name), format!("{start}{}", sha(name)), "{name}");
        }
        let long = "x".repeat(1025);
        // The hash takes 88 of the 1024 characters.
        assert_eq!(mapped(&long), "x".repeat(936) + &sha(&long));
        let deep = "a/".repeat(254) + "a";
        assert_eq!(mapped(&deep), "a/".repeat(253) + "aSLASHa" + &sha(&deep));
        assert_eq!(mapped(&("a/".repeat(253) + "a")), "a/".repeat(253) + "a");
    }

    #[test]
    fn length_limit_is_lower_in_emulator() {
        let naming = Naming::new(NameRule::DotNet, "", "http://127.0.0.1:10000/devstoreaccount1/locks");
        let name = "x".repeat(257);
        assert_eq!(naming.blob(&name).unwrap(), "x".repeat(168) + &sha(&name));
        assert_eq!(naming.blob(&"x".repeat(256)).unwrap(), "x".repeat(256));
    }

    #[test]
    fn names_collide_as_in_dotnet() {
        assert_eq!(mapped("a\\b"), mapped("a/b"));
        assert_eq!(mapped("//a"), mapped("a"));
        assert_ne!(mapped("a"), mapped("A"));
        // The hash covers the original name.
        assert_ne!(mapped("/a."), mapped("a."));
    }

    #[test]
    fn name_that_azure_rejects_is_hashed() {
        for name in ["a\n", "\t", "a\u{7f}b", "\u{e000}", "\u{10ffff}", "a\u{1}."] {
            let blob = mapped(name);
            assert!(blob.ends_with(&sha(name)) && !blob.chars().any(is_forbidden), "{blob:?}");
        }
    }

    #[test]
    fn lock_name_is_found_unless_blob_name_is_hashed() {
        let naming = Naming::new(NameRule::DotNet, "p/", "https://h/c");
        assert_eq!(naming.lock_name("p/a b"), Some("a b".to_owned()));
        assert_eq!(naming.lock_name("a"), None);
        assert_eq!(naming.lock_name(&naming.blob("a.").unwrap()), None);
        let naming = Naming::new(NameRule::Strict, "p/", "https://h/c");
        assert_eq!(naming.lock_name(&naming.blob("a").unwrap()), Some("a".to_owned()));
        assert_eq!(naming.lock_name(&naming.blob("a b").unwrap()), None);
    }

    #[test]
    fn exact_names_are_kept_or_rejected() {
        assert_eq!(naming_with(NameRule::Exact).blob("a/b c.ü").unwrap(), "a/b c.ü");
        for bad in ["/a", "a/", "a.", "a\\b", "a\nb", &"x".repeat(1025), &"a/".repeat(254)] {
            let error = naming_with(NameRule::Exact).blob(bad).unwrap_err();
            assert_eq!(error.kind(), pilotman_core::ErrorKind::InvalidName, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn every_name_maps_to_a_valid_blob_name(name in any::<String>(), tail in "[./\\\\\u{0}-\u{ff}]{0,5}") {
            prop_assume!(!name.is_empty() || !tail.is_empty());
            for rule in [NameRule::DotNet, NameRule::Strict] {
                let blob = naming_with(rule).blob(&(name.clone() + &tail)).unwrap();
                prop_assert!(!blob.is_empty() && utf16_len(&blob) <= MAX_UNITS, "{blob}");
                prop_assert!(!blob.starts_with('/') && !blob.ends_with(['/', '.']) && blob != "..", "{blob}");
                prop_assert!(!blob.chars().any(is_forbidden) && !blob.contains('\\'));
            }
        }

        #[test]
        fn strict_names_never_collide(one in "[a-z~./ ]{1,20}", other in "[a-z~./ ]{1,20}") {
            let naming = naming_with(NameRule::Strict);
            prop_assert_eq!(one == other, naming.blob(&one).unwrap() == naming.blob(&other).unwrap());
        }
    }
}
