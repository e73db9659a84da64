//! Parses shared access signatures and adds them to requests.

use std::sync::Arc;

use async_trait::async_trait;
use azure_core::http::policies::{Policy, PolicyResult};
use azure_core::http::{Context, Request, Url};
use azure_core::time::{OffsetDateTime, parse_rfc3339};
use pilotman_connect::Source;
use pilotman_core::address::unquote;
use pilotman_core::{Error, Result};

use crate::failure;

/// A shared access signature. It is a secret.
#[derive(Clone)]
pub(crate) struct Sas {
    query: String,
}

impl Sas {
    /// Parses a signature, with or without a leading `?`. Also accepts a URL that contains a signature.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        // Some tools don't percent-encode a `+` in the `sig` parameter, and the service would read it as a space.
        let encode = |part: &str| if part.starts_with("sig=") { part.replace('+', "%2B") } else { part.to_owned() };
        let text = unquote(text);
        let query =
            text.split_once('?').filter(|(before, _)| before.starts_with("http")).map_or(text, |(_, query)| query);
        let query = query.trim_start_matches('?').split('&').map(encode).collect::<Vec<_>>().join("&");
        let parsed = Self { query };
        if parsed.value("sig").is_some_and(|signature| !signature.is_empty()) && parsed.value("sv").is_some() {
            Ok(parsed)
        } else {
            Err(Error::misconfigured("the shared access signature is invalid").with_advice(
                "write it as sv=…&sp=rwdl&se=…&sr=c&sig=…, and within a URL write each & as %26; a stored access \
                 policy can replace some of the parts",
            ))
        }
    }

    /// Adds the signature to a URL.
    fn sign(&self, url: &mut Url) {
        let before = url.query().filter(|query| !query.is_empty()).map(|query| format!("{query}&")).unwrap_or_default();
        url.set_query(Some(&format!("{before}{}", self.query)));
    }

    fn value(&self, name: &str) -> Option<String> {
        let mut url = Url::parse("https://sas.invalid/").ok()?;
        // Keep the `+` of a time zone offset from being decoded as a space.
        url.set_query(Some(&self.query.replace('+', "%2B")));
        url.query_pairs().find(|(given, _)| given == name).map(|(_, value)| value.into_owned())
    }

    /// Returns the expiry time, or `None` if a stored access policy sets it. A user delegation SAS ends early if its
    /// key expires first (`ske`).
    pub(crate) fn expires(&self) -> Option<OffsetDateTime> {
        ["se", "ske"].into_iter().filter_map(|name| parse_time(&self.value(name)?)).min()
    }

    /// Returns when the signature becomes valid.
    pub(crate) fn starts(&self) -> Option<OffsetDateTime> {
        parse_time(&self.value("st")?)
    }

    /// Returns the `needed` permissions that the signature lacks, or `None` if a stored access policy sets the
    /// permissions.
    pub(crate) fn missing_permissions(&self, needed: &str) -> Option<String> {
        let granted = self.value("sp")?;
        Some(needed.chars().filter(|permission| !granted.contains(*permission)).collect())
    }

    /// Returns whether the signature is for one blob, not for a container or an account.
    pub(crate) fn is_for_one_blob(&self) -> bool {
        self.value("sr").is_some_and(|resource| resource.starts_with('b'))
    }
}

/// Adds a signature to each request.
pub(crate) struct Signer(pub(crate) Source<Sas>);

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Signer").finish_non_exhaustive()
    }
}

// `send` must elide the same lifetimes as its declaration in the trait.
#[allow(elided_lifetimes_in_paths)]
#[async_trait]
impl Policy for Signer {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        self.0.read().map_err(failure::not_signed)?.sign(request.url_mut());
        next[0].send(ctx, request, &next[1..]).await
    }
}

/// Parses a SAS timestamp: a date, optionally with hours, minutes and seconds.
fn parse_time(text: &str) -> Option<OffsetDateTime> {
    // Complete the short forms `2030-01-02` (10 characters) and `2030-01-02T03:04Z` (17 characters).
    let full = match text.len() {
        10 => format!("{text}T00:00:00Z"),
        17 if text.ends_with('Z') => format!("{}:00Z", text.trim_end_matches('Z')),
        _ => text.to_owned(),
    };
    parse_rfc3339(&full).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn expiry_and_permissions_are_parsed() {
        let sas =
            Sas::parse("?sv=2021-08-06&st=2026-01-01&se=2030-01-02T03%3A04%3A05Z&sr=c&sp=rwl&sig=a%2Bb%3D").unwrap();
        assert_eq!(sas.missing_permissions("rwdl").as_deref(), Some("d"));
        assert_eq!(sas.expires().unwrap().unix_timestamp(), 1_893_553_445);
        assert_eq!(sas.starts().unwrap().unix_timestamp(), 1_767_225_600);
        assert!(!sas.is_for_one_blob());
        let sas = Sas::parse("sv=1&si=policy&sr=b&sig=x").unwrap();
        assert_eq!((sas.missing_permissions("rw"), sas.expires()), (None, None));
        assert!(sas.is_for_one_blob());
        assert!(parse_time("2030-01-02T03:04Z").is_some());
    }

    #[test]
    fn signature_is_added_to_url_unchanged() {
        let mut url = Url::parse("https://h/locks").unwrap();
        Sas::parse("sv=1&sp=r&sig=a%2Bb%3D").unwrap().sign(&mut url);
        assert_eq!(url.as_str(), "https://h/locks?sv=1&sp=r&sig=a%2Bb%3D");
        let mut url = Url::parse("https://h/locks?comp=lease").unwrap();
        Sas::parse("sv=1&sig=x").unwrap().sign(&mut url);
        assert_eq!(url.as_str(), "https://h/locks?comp=lease&sv=1&sig=x");
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in "\\PC{0,60}") {
            if let Ok(sas) = Sas::parse(&format!("sv=1&sig=x&{text}")) {
                let _ = (sas.expires(), sas.starts(), sas.missing_permissions("rwdl"), sas.is_for_one_blob());
                sas.sign(&mut Url::parse("https://h/").unwrap());
            }
            prop_assert!(Sas::parse(&text.replace("sig=", "")).is_err());
        }
    }
}
