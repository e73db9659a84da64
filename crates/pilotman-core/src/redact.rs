//! Keeps the credentials in URLs out of errors. Dependencies quote the URLs of proxies and requests as they are.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

const MASK: &str = "***";
/// How the names of secret query parameters end, in lower case.
const SECRET_PARAMETERS: [&str; 7] = ["credential", "key", "password", "secret", "sig", "signature", "token"];
/// What precedes a password, in lower case. Outside a URL, `key=` and `token=` are no secrets.
const PASSWORD_PREFIXES: [&str; 4] = ["passwd=", "password=", "pwd=", "secret="];

/// Masks the logins and the secret parameters of the URLs in `text`, and any `password=…` outside them.
pub(crate) fn message(text: String) -> String {
    if !text.contains("://") && !text.contains('=') {
        return text;
    }
    text.split_inclusive(char::is_whitespace).map(mask_urls).map(mask_password).collect()
}

/// Returns `error` itself, so that callers can downcast it, unless it or one of its causes shows a credential.
pub(crate) fn source(error: Box<dyn Error + Send + Sync>) -> Arc<dyn Error + Send + Sync> {
    if shows_credential(&*error) { Arc::new(Masked::new(&*error)) } else { error.into() }
}

fn shows_credential(error: &dyn Error) -> bool {
    let text = format!("{error} {error:?}");
    // The `Debug` of a parsed URL lists its parts.
    mask_foreign(&text) != text || text.contains("password: Some(") || error.source().is_some_and(shows_credential)
}

/// Like [`message`], but also masks `user:password@host`, since a proxy's URL needs no scheme. In this library's own
/// messages, such a word is the name of a lock.
pub(crate) fn mask_foreign(text: &str) -> String {
    let mask = |word: &str| match word.rsplit_once('@') {
        Some((login, host)) if login.contains(':') && !login.contains('/') => format!("{MASK}@{}", mask_urls(host)),
        _ => mask_urls(word),
    };
    text.split_inclusive(char::is_whitespace).map(mask).map(mask_password).collect()
}

fn mask_urls(word: &str) -> String {
    let mut parts = word.split("://");
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_http = masked.ends_with("http") || masked.ends_with("https");
        masked.push_str("://");
        let rest = match part.rsplit_once('@') {
            Some((login, rest)) if is_secret_login(login, is_http) => {
                masked.extend([MASK, "@"]);
                rest
            }
            _ => part,
        };
        masked.extend(rest.split_inclusive(['?', '&']).map(mask_parameter));
    }
    masked
}

/// `text` is what stands between the scheme and the last `@`.
fn is_secret_login(text: &str, is_http: bool) -> bool {
    match text.split_once(['/', '?', '#']) {
        // On HTTP, a user without a password is a token.
        None => (is_http || text.contains(':')) && !text.ends_with(MASK),
        // Either the `@` is in the path, or the password has a character that should have been escaped.
        Some((start, _)) => {
            start.contains('@') || start.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err())
        }
    }
}

fn mask_parameter(parameter: &str) -> String {
    match parameter.split_once('=') {
        Some((name, value)) if SECRET_PARAMETERS.iter().any(|end| name.to_ascii_lowercase().ends_with(end)) => {
            format!("{name}={}", mask_value(value))
        }
        _ => parameter.to_owned(),
    }
}

/// After a wrong separator, as in `host/shop&password=…`, a password is part of a name that the server's error quotes.
fn mask_password(word: String) -> String {
    let lower_case = word.to_ascii_lowercase();
    let starts = PASSWORD_PREFIXES.iter().filter_map(|prefix| Some(lower_case.find(prefix)? + prefix.len()));
    match starts.min().map(|start| word.split_at(start)) {
        Some((before, value)) if !value.starts_with(MASK) => format!("{before}{}", mask_value(value)),
        _ => word,
    }
}

/// Keeps the punctuation after the value.
fn mask_value(value: &str) -> String {
    let secret = value.trim_end_matches(|c: char| c.is_whitespace() || "&\"'),:;".contains(c));
    format!("{MASK}{}", &value[secret.len()..])
}

/// The masked texts of an error and its causes.
#[derive(Debug)]
struct Masked {
    text: String,
    source: Option<Box<Self>>,
}

impl Masked {
    fn new(error: &dyn Error) -> Self {
        Self { text: mask_foreign(&error.to_string()), source: error.source().map(|cause| Box::new(Self::new(cause))) }
    }
}

impl fmt::Display for Masked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Error for Masked {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn message_shows_no_credential_of_a_url() {
        for (text, expected) in [
            ("proxy http://me:SECRET@proxy:3128/ failed", "proxy http://***@proxy:3128/ failed"),
            ("(https://SECRET@proxy)", "(https://***@proxy)"),
            ("socks5://me:S@E/CRÉT@proxy", "socks5://***@proxy"),
            ("http://me:SE#CRET@proxy", "http://***@proxy"),
            ("redis://:SECRET@a,redis://u:SECRET@b", "redis://***@a,redis://***@b"),
            ("(https://a/b?sv=1&sig=SECRET): reset", "(https://a/b?sv=1&sig=***): reset"),
            ("https://sts/?WebIdentityToken=SECRET&Version=2", "https://sts/?WebIdentityToken=***&Version=2"),
            ("redis://h?password=SECRET&db=1", "redis://h?password=***&db=1"),
            ("no database 'shop&Password=SE;CRET' for key=5", "no database 'shop&Password=***' for key=5"),
        ] {
            assert_eq!(crate::Error::unavailable(text.to_owned()).to_string(), expected);
        }
        let harmless = "user:bob@example.com on mysql://app@db/shop?scope=lease or http://s3:9000/bob@example.com";
        assert_eq!(crate::Error::unavailable(harmless.to_owned()).to_string(), harmless);
    }

    #[test]
    fn no_cause_shows_a_credential() {
        for url in ["http://me:SECRET@proxy", "me:SECRET@proxy"] {
            let inner = Masked { text: format!("can't use {url}"), source: None };
            let outer = Masked { text: "no connection".into(), source: Some(Box::new(inner)) };
            let error = crate::Error::unavailable("failed").with_source(outer);
            let causes = std::iter::successors(Some(&error as &dyn Error), |cause| (*cause).source());
            let text = causes.map(|cause| format!("{cause} {cause:?}")).collect::<Vec<_>>().concat();
            assert!(text.contains("***@proxy") && !text.contains("SECRET"), "{text}");
        }
    }

    #[test]
    fn cause_without_a_credential_keeps_its_type() {
        let error = crate::Error::unavailable("failed").with_source(io::Error::other("http://proxy:3128/ is down"));
        assert!(error.source().unwrap().is::<io::Error>());
    }
}
