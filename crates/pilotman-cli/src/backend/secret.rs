//! Finds and redacts secrets in URLs. Invalid URLs are handled too, because error messages quote them.

#[cfg(unix)]
use std::ffi::OsString;

/// A query parameter is secret if its name contains one of these words.
const SECRET_WORDS: [&str; 8] =
    ["password", "passwd", "pwd", "secret", "signature", "accountkey", "sharedkey", "connectionstring"];

/// A secret of at most this many bytes can occur in a message by chance. Masking such a match would let readers guess
/// the secret from the surrounding text.
const MAX_SHORT_SECRET: usize = 3;

/// Returns whether `url` contains a secret.
pub(crate) fn contains_secret(url: &str) -> bool {
    !secrets(&with_encoded_at_signs(url)).is_empty()
}

/// Percent-encodes each `@` in the options, so that `host:5432?user=me@server` doesn't look like `user:password@host`.
/// If the `?` might be part of a password, the URL is returned unchanged.
fn with_encoded_at_signs(url: &str) -> String {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let has_valid_port = |host: &str| host.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_ok());
    let has_valid_ports = address.split('/').nth(2).is_some_and(|hosts| hosts.split(',').all(has_valid_port));
    let is_in_value = query.split_once('@').is_some_and(|(before, _)| before.contains('='));
    if has_valid_ports && is_in_value { format!("{address}?{}", query.replace('@', "%40")) } else { url.to_owned() }
}

/// Masks the secrets of `url` in `message`, the error that the URL caused.
///
/// A secret can match the message's fixed wording by chance, and masking that word would give the secret away. To
/// detect this, `error_of` is called with the redacted URL and returns the error that this URL causes. If that error
/// equals `message`, nothing is masked.
pub(crate) fn scrub_error(url: &str, message: String, error_of: impl FnOnce(&str) -> Option<String>) -> String {
    let scrubbed = scrub(url, &message);
    let is_coincidence = scrubbed != message && error_of(&mask(url, url, |_| false)).as_ref() == Some(&message);
    if is_coincidence { message } else { scrubbed }
}

/// Masks the secrets of `url` in `text`, both literal and percent-decoded.
fn scrub(url: &str, text: &str) -> String {
    mask(url, text, |secret| secret.len() > MAX_SHORT_SECRET)
}

/// Masks the secrets in a valid URL. A scheme, user or host that happens to equal the password stays visible.
pub(crate) fn redact(url: &str) -> String {
    if needs_redaction(url) { mask(url, url, |_| false) } else { url.to_owned() }
}

fn needs_redaction(url: &str) -> bool {
    contains_secret(url) || secret_options(url).next().is_some()
}

/// Returns a command line with a `*` for each byte of the secrets after any `--backend`, also that of a nested call.
#[cfg(unix)]
pub(crate) fn mask_arguments(line: &[OsString]) -> Vec<OsString> {
    let mask_word = |index: usize| {
        let word = line[index].to_str()?;
        let is_value = index > 0 && line[index - 1] == "--backend";
        let url = if is_value { word } else { word.strip_prefix("--backend=")? };
        let mut masked = word.to_owned();
        for (start, end) in secret_ranges(pilotman::pilotman_core::address::unquote(url), word, |_| false) {
            masked.replace_range(start..end, &"*".repeat(end - start));
        }
        needs_redaction(url).then(|| masked.into())
    };
    line.iter().enumerate().map(|(index, word)| mask_word(index).unwrap_or_else(|| word.clone())).collect()
}

/// Returns the value of each secret option, whatever separator precedes it, as in `host/shop&password=…`.
///
/// [`contains_secret`] doesn't count a misplaced option. Such a URL may work, and nested calls must still inherit it.
fn secret_options(url: &str) -> impl Iterator<Item = &str> {
    let is_connection_string = pilotman::pilotman_core::address::split_scheme(url).is_none();
    // The parser accepts a misplaced option once its separator is percent-encoded.
    let separators = ["?", "&", ";", ",", " ", "%3F", "%26", "%3B", "%2C", "%20"];
    separators.into_iter().flat_map(|separator| url.match_indices(separator)).filter_map(move |(at, separator)| {
        let (before, rest) = url.split_at(at + separator.len());
        let (name, _) = rest.split_once('=')?;
        // This is a host or a path, and the `=` belongs to a later option.
        if name.contains(['/', ':', '?', '&', ';', ',']) {
            return None;
        }
        let end = if is_connection_string && before.trim_end().ends_with(',') {
            rest.find(',')
        } else if before.contains('?') {
            rest.find('&')
        } else {
            // Outside the options, nothing says where the value ends.
            None
        };
        secret_value(&rest[..end.unwrap_or(rest.len())])
    })
}

/// Returns whether the text between `before` and `after` is a whole value: quoted, or following `:` or `=`.
fn is_value(before: &str, after: &str) -> bool {
    let is_quoted = ['\'', '"', '`'].into_iter().any(|quote| before.ends_with(quote) && after.starts_with(quote));
    is_quoted || before.ends_with([':', '=']) && !after.starts_with(char::is_alphanumeric)
}

/// Masks the secrets of `url` in `text`. Masks a secret only where it is a whole value (see [`is_value`]), unless
/// `masks_everywhere` returns `true` for that secret.
fn mask(url: &str, text: &str, masks_everywhere: impl Fn(&str) -> bool) -> String {
    // Overlapping matches share one `***`.
    let mut shown = String::new();
    let mut done_up_to = 0;
    for (start, end) in secret_ranges(url, text, masks_everywhere) {
        if start >= done_up_to {
            shown.push_str(&text[done_up_to..start]);
            shown.push_str("***");
        }
        done_up_to = done_up_to.max(end);
    }
    shown + &text[done_up_to..]
}

/// Returns the start and end of each part of `text` that [`mask`] hides, in order. They may overlap.
fn secret_ranges(url: &str, text: &str, masks_everywhere: impl Fn(&str) -> bool) -> Vec<(usize, usize)> {
    let mut ranges = Vec::new();
    let all_secrets = secrets(url).into_iter().chain(secret_options(url).map(str::to_owned));
    for secret in all_secrets.flat_map(|secret| [decoded(&secret), secret]) {
        ranges.extend(text.char_indices().filter_map(|(at, _)| {
            let after = text[at..].strip_prefix(secret.as_str())?;
            (masks_everywhere(&secret) || is_value(&text[..at], after)).then_some((at, at + secret.len()))
        }));
    }
    ranges.sort_unstable();
    ranges
}

fn secrets(url: &str) -> Vec<String> {
    let mut found: Vec<String> = top_level_secrets(url).into_iter().map(str::to_owned).collect();
    // Each quorum node has its own percent-encoded URL. Mask that whole URL if it contains a secret.
    for value in nested_urls(url) {
        let inner = secrets(&decoded(value));
        if !inner.is_empty() {
            found.push(value.to_owned());
            found.extend(inner);
        }
    }
    found
}

/// Returns the query values that are themselves URLs or node addresses.
fn nested_urls(url: &str) -> impl Iterator<Item = &str> {
    let query = url.split_once('?').map_or("", |(_, query)| query);
    query.split(['&', '#']).filter_map(|pair| {
        let (key, value) = pair.split_once('=')?;
        // Options other than `node` count only if their value has a scheme. Otherwise, a password that contains '@' and
        // ':' would be taken for an address.
        (decoded(key.trim()).eq_ignore_ascii_case("node") || decoded(value).contains("://")).then_some(value)
    })
}

/// Returns the secrets in `url`, ignoring nested URLs.
fn top_level_secrets(url: &str) -> Vec<&str> {
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
    let mut found = Vec::new();
    // In an invalid URL, a password may contain unencoded '/', '?' and '#'. So use the last '@'.
    if let Some((before, _)) = after_scheme.rsplit_once('@')
        && let Some((_, password)) = before.split_once(':')
        && !password.is_empty()
    {
        found.push(password);
        // Several hosts, each with its user and password: u:p@a,u:p@b.
        found.extend(before.split(',').filter_map(|part| {
            let part = part.rsplit_once('@').map_or(part, |(userinfo, _)| userinfo);
            part.split_once(':').map(|(_, password)| password).filter(|password| !password.is_empty())
        }));
    }
    // A connection string: host:port,password=…,ssl=True. Its password may contain URL delimiters.
    let has_alphanumeric_key =
        |item: &str| item.split('=').next().is_some_and(|key| key.trim().bytes().all(|b| b.is_ascii_alphanumeric()));
    found.extend(url.split(',').filter(|item| has_alphanumeric_key(item)).filter_map(secret_value));
    if let Some((_, query)) = after_scheme.split_once('?') {
        found.extend(query.split(['&', '#', ';']).filter_map(secret_value));
    }
    found
}

/// Returns the value of `option=value` if it is secret.
fn secret_value(pair: &str) -> Option<&str> {
    let (key, value) = pair.split_once('=')?;
    let key = decoded(key.trim()).to_lowercase().replace(['-', '_', '.'], "");
    let is_secret = SECRET_WORDS.iter().any(|part| key.contains(part))
        || key.ends_with("token")
        || ["key", "pass", "sig", "sas"].contains(&key.as_str());
    // `password-file=…` and `password-env=…` say where the secret is, not what it is.
    let is_reference = key.ends_with("file") || key.ends_with("env");
    // ZooKeeper's manual writes access entries as `auth:user:password:permissions`.
    let has_login = |entry: &str| entry.trim().starts_with("auth:") && entry.matches(':').count() > 2;
    let is_secret = is_secret || key == "acl" && decoded(value).split(',').any(has_login);
    (is_secret && !is_reference && !value.trim().is_empty()).then_some(value)
}

/// Percent-decodes the text. Keeps invalid escapes, and text that doesn't decode to UTF-8.
fn decoded(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8().unwrap_or(text.into()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_found_and_scrubbed() {
        for url in [
            "redis://user:hunter2@host:6379/0",
            "redis://:hunter2@host",
            "redis://user:hunter2@[bad",
            "nonsense:hunter2@x",
            "postgres://host/db?password=hunter2",
            "postgres://host/db?sslmode=require&PassWord=hunter2&x=1",
            "azblob://container?account-key=hunter2",
            "mssql://host/db?entra-token=hunter2",
            "other://host?session-token=hunter2",
            "azblob://container?sv=1&sig=hunter2",
            "zookeeper://h?acl=auth:app:hunter2:cdrwa",
            "zookeeper://h?acl=world:anyone:r,auth%3Aapp%3Ahunter2%3Acdrwa&directory=/l",
            "redlock://a:hunter2@h1,b:hunter2@h2",
            "redlock://u:hunter2@h1,h2,h3/2",
            "redlock://?node=redis%3A%2F%2Fu%3Ahunter2%40host",
            "redlock://?node=redis://u:hunter2@host&node=h:1",
            "redlock://?node=h:1&lease=5s&Node=redis%3A%2F%2Fh%3Fpassword%3Dhunter2",
            "redlock://?node=h:1&node=redis%3A%2F%2Fh%3Fpassword%3Dhun%2574er2",
            "redlock://?node=h:1&node=redis-sentinel%3A%2F%2Fh%2Fm%3Fsentinel-password%3Dhunter2",
            "redlock://?node=h%3A1%2Cpassword%3Dhunter2&node=h:2",
            "redlock://?node=h:1,password=hunter2",
            "redis://user:hun%74er2@host",
            "redis://user:p/a?hunter2@host",
            "redis://:hunter2@h1:1,h2:2,h3:3/0",
            "redis-sentinel://user:hunter2@h1,h2/mymaster?sentinel-password=hunter2",
            "redis-sentinel://h1,h2/mymaster?sentinel-password=hunter2",
            "redis+unix:///run/redis.sock?password=hunter2&db=1",
            "contoso.redis.cache.windows.net:6380,password=hunter2,ssl=True,abortConnect=False",
            "contoso.redis.cache.windows.net:6380, Password=hunter2",
            "h:1,password=a:b@hunter2,ssl=True",
            "h:1,password=hunter2://a@hunter2?hunter2",
            "redis://h?password=a@hunter2",
            "redis://h:1?password=a@hunter2",
            "redis://user:p?a=hunter2@host",
            "redis://user:12?hunter2@host",
            "postgres://u:hunter2@h:1/db?application_name=a@b",
        ] {
            assert!(contains_secret(url), "{url}");
            let shown = scrub(url, &format!("can't parse {url}, really: {url}")) + &redact(url);
            assert!(!shown.contains("hunter2") && !shown.contains("74er2"), "{shown}");
        }
        let url = "redlock://?node=h:1&node=redis%3A%2F%2Fu%3Ahunter2%40h&lease=5s";
        assert_eq!(scrub(url, url), "redlock://?node=h:1&node=***&lease=5s");
        assert_eq!(scrub(url, "hunter2 is no password"), "*** is no password");
        assert_eq!(scrub("redis://u:hun%74er2@h", "bad password hunter2"), "bad password ***");
    }

    #[test]
    fn redaction_keeps_the_other_options() {
        for shown in [
            "postgres://app@h/shop&password=***",
            "postgres://app:***@h/shop?password=***&sslmode=require",
            "redis://h?prefix=a;password=***&db=1",
            "h:1, Password=***,ssl=True",
            "redlock://a,secret-b,c?lease=5s",
            "file:///my secrets?shared=true",
        ] {
            assert_eq!(redact(&shown.replace("***", "hunter2")), shown);
        }
    }

    #[test]
    fn error_that_quotes_the_secret_is_scrubbed() {
        let url = "redis://u:hunter2@h";
        let error_of = |url: &str| Some(format!("can't parse {url}"));
        assert_eq!(scrub_error(url, error_of(url).unwrap(), error_of), "can't parse redis://u:***@h");
    }

    #[test]
    fn harmless_urls_are_left_alone() {
        for url in [
            "file:///var/lock?record-holder=true&tokens=true",
            "redis://127.0.0.1:6379",
            "redis://user@host",
            "redlock://host1:1,host2:2,host3:3?lease=30s&key-format=redlock:{}",
            "redlock://?node=redis%3A%2F%2Fu%40h%3Fpassword-file%3D%2Frun%2Fsecret&node=redis://h:1/2&node=h:3",
            "redlock://?quorum-name=orders&node=redis-sentinel://s1,s2/mymaster",
            "postgres://host/db?password-file=/run/secrets/pg",
            "redis://u@h1:1,h2:2/3?password-env=REDIS_PASSWORD&sentinel-password-file=/run/secrets/s&key-file=/k,b",
            "127.0.0.1:6379",
            "h:1,user=u,ssl=True,password=,name=x",
            "zookeeper://h?acl=auth::cdrwa,world:anyone:r",
            "memory://",
            "",
        ] {
            assert!(!contains_secret(url), "{url}");
            assert_eq!(scrub(url, url), url);
        }
    }
}
