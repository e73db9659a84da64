//! Parses the access control lists that are applied to lock nodes.

use std::fmt;

use pilotman_core::{Error, Result};
use zookeeper_client::{Acl, AuthId, Permission};

/// An entry in the access control list of new nodes: an identity and its permissions.
///
/// Its text form is `scheme:id:permissions`. The permissions are letters: `c` (create), `d` (delete), `r` (read),
/// `w` (write) and `a` (admin).
///
/// ```
/// use pilotman_zookeeper::AccessControl;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let everybody = AccessControl::parse("world:anyone:cdrwa")?;
/// let creator = AccessControl::parse("auth::cdrwa")?;
/// assert_eq!(everybody, AccessControl::everybody());
/// # let _ = creator;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct AccessControl {
    scheme: String,
    id: String,
    permissions: Vec<char>,
}

const PERMISSION_LETTERS: [(char, Permission); 5] = [
    ('c', Permission::CREATE),
    ('d', Permission::DELETE),
    ('r', Permission::READ),
    ('w', Permission::WRITE),
    ('a', Permission::ADMIN),
];

impl AccessControl {
    /// Grants all permissions to everybody: `world:anyone:cdrwa`. This is the default, as in the .NET library.
    #[must_use]
    pub fn everybody() -> Self {
        Self::with_all_permissions("world", "anyone")
    }

    /// Grants all permissions to the creator of a node: `auth::cdrwa`. The client must authenticate.
    #[must_use]
    pub fn creator() -> Self {
        Self::with_all_permissions("auth", "")
    }

    fn with_all_permissions(scheme: &str, id: &str) -> Self {
        let permissions = PERMISSION_LETTERS.iter().map(|(letter, _)| *letter).collect();
        Self { scheme: scheme.to_owned(), id: id.to_owned(), permissions }
    }

    /// Parses `scheme:id:permissions`. The id may contain colons.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for invalid syntax. The server checks the scheme and the id at the first acquire.
    pub fn parse(text: &str) -> Result<Self> {
        let bad = |why: &str| {
            // Don't quote the entry: its id may be a secret.
            Error::misconfigured(format!("an entry of the access control list {why}"))
                .with_advice("use scheme:id:permissions, such as world:anyone:cdrwa or digest:user:hash:cdrwa")
        };
        let (rest, letters) = text.rsplit_once(':').ok_or_else(|| bad("has no permissions"))?;
        let (scheme, id) = rest.split_once(':').ok_or_else(|| bad("has no id"))?;
        let is_valid_scheme =
            !scheme.is_empty() && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !is_valid_scheme {
            return Err(bad("has no valid scheme"));
        }
        // Accept spaces and commas inside the id, because a certificate subject can contain them.
        if id.chars().any(char::is_control) || id != id.trim() || scheme == "world" && id != "anyone" {
            return Err(bad("has an invalid id"));
        }
        let is_known = |letter: &char| PERMISSION_LETTERS.iter().any(|(known, _)| known == letter);
        if letters.is_empty() || !letters.chars().all(|letter| is_known(&letter)) {
            return Err(bad("has unknown permissions"));
        }
        let permissions =
            PERMISSION_LETTERS.iter().map(|(letter, _)| *letter).filter(|letter| letters.contains(*letter)).collect();
        // The servers ignore the id of `auth`, and their manual writes `user:password` there. Don't send or show it.
        let id = if scheme == "auth" { "" } else { id };
        Ok(Self { scheme: scheme.to_owned(), id: id.to_owned(), permissions })
    }

    /// Parses a comma-separated list of entries. An id may contain commas: `x509:CN=web 1,O=Contoso:cdrwa`.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if an entry is invalid.
    pub fn parse_list(text: &str) -> Result<Vec<Self>> {
        let mut entries: Vec<String> = Vec::new();
        for part in text.split(',') {
            match entries.last_mut() {
                // An entry without permissions is incomplete, so this comma belongs to its id.
                Some(entry) if Self::parse(entry).is_err() => {
                    entry.push(',');
                    entry.push_str(part);
                }
                _ => entries.push(part.trim().to_owned()),
            }
        }
        entries.iter().map(|entry| Self::parse(entry)).collect()
    }

    /// Returns whether the entry lets any client delete nodes, or grant itself that permission.
    pub(crate) fn lets_anyone_delete(&self) -> bool {
        let matches_any_address = self.id.rsplit_once('/').is_some_and(|(_, bits)| bits.parse() == Ok(0u8));
        let is_anyone = self.scheme == "world" || self.scheme == "ip" && matches_any_address;
        is_anyone && self.permissions.iter().any(|letter| matches!(letter, 'd' | 'a'))
    }

    /// Converts the entry to the driver's type.
    pub(crate) fn to_acl(&self) -> Acl {
        let granted = PERMISSION_LETTERS.iter().filter(|(letter, _)| self.permissions.contains(letter));
        let permission = granted.fold(Permission::NONE, |sum, (_, permission)| sum | *permission);
        Acl::new(permission, AuthId::new(&self.scheme, &self.id))
    }
}

impl fmt::Debug for AccessControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A digest id contains a password hash, which could be brute-forced.
        let id = if self.scheme == "digest" { "…" } else { &self.id };
        write!(f, "{}:{id}:{}", self.scheme, self.permissions.iter().collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_parsed() {
        let digest = AccessControl::parse("digest:me:aGFzaA==:wr").unwrap();
        assert_eq!((digest.scheme.as_str(), digest.id.as_str()), ("digest", "me:aGFzaA=="));
        assert_eq!(digest.to_acl().permission(), Permission::READ | Permission::WRITE);
        assert!(!format!("{digest:?}").contains("aGFz"));
        assert_eq!(AccessControl::parse("auth::cdrwa").unwrap(), AccessControl::creator());
        for bad in ["", "world", "world:anyone", "world:anyone:", "world:anyone:x", ":a:r", "w w:a:r", "world:a b:r"] {
            let error = AccessControl::parse(bad).unwrap_err();
            assert!(error.to_string().contains("scheme:id:permissions"), "{bad}: {error}");
        }
    }

    #[test]
    fn certificate_subjects_keep_commas_and_spaces() {
        let all = AccessControl::everybody;
        let subject = "CN=web 1,OU=a\\, b,O=Contoso Ltd";
        let certificate = AccessControl::with_all_permissions("x509", subject);
        for (text, expected) in [
            ("world:anyone:cdrwa".to_owned(), vec![all()]),
            ("world:anyone:cdrwa,auth::cdrwa".into(), vec![all(), AccessControl::creator()]),
            (format!("x509:{subject}:cdrwa"), vec![certificate.clone()]),
            (
                format!("auth::cdrwa, x509:{subject}:cdrwa,world:anyone:cdrwa"),
                vec![AccessControl::creator(), certificate, all()],
            ),
        ] {
            assert_eq!(AccessControl::parse_list(&text).unwrap(), expected, "{text}");
        }
        for bad in ["", "world:anyone", "world:anyone:r,x", "world:anyone,auth::r", "auth::r,"] {
            assert!(AccessControl::parse_list(bad).is_err(), "{bad}");
        }
    }
}
