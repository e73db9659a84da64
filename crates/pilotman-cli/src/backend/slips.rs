//! Finds slips that silently select another lock or tick: a misplaced separator, an unexpanded variable, stray white
//! space, a missing unit.
//!
//! They are only warnings, because the text may be meant, and must keep selecting the same lock or tick.

use super::secret;
use crate::args::period::Period;
use crate::text::{escape, printable};

/// A suspicious text, and what to do about it.
#[derive(Debug)]
pub(super) struct Slip {
    pub(super) what: String,
    pub(super) advice: &'static str,
}

/// Returns the slips in a URL. None shows a secret.
pub(super) fn in_url(url: &str) -> Vec<Slip> {
    // A connection string has other rules, and a URL without a backend is refused later.
    let (Ok(format), true) = (pilotman::unstable::url_format(url), pilotman::address::split_scheme(url).is_some())
    else {
        return Vec::new();
    };
    let lists = format.options.iter().copied().chain([pilotman::address::LOCK_OPTIONS]);
    let options: Vec<&str> = lists.flatten().flat_map(|option| option.names).copied().collect();
    let url = secret::redact(url);
    let (address, query) = url.split_once('?').unwrap_or((&url, ""));
    // An unknown option is refused later, and may be the rest of a secret.
    let pairs = query.split('&').filter_map(|pair| Some((pair, pair.split_once('=')?)));
    let values = pairs.filter(|(_, (name, _))| options.contains(name)).map(|(pair, (name, value))| {
        // A node's address has separators of its own.
        (pair, value, name != "node" && !value.contains("://"))
    });
    let slip = |(part, text, is_plain): (&str, &str, bool)| {
        let (problem, advice) = if is_plain && has_misplaced_option(text, &options) {
            ("what looks like another option", "write ? before the first option, and & before each other one")
        } else if has_variable(text) {
            (VARIABLE, "expand it, or percent-encode it if it is meant")
        } else if has_stray_space(text) {
            (SPACE, "remove it, or percent-encode it if it is meant")
        } else {
            return None;
        };
        Some(Slip { what: format!("'{}' in the URL contains {problem}, {CONSEQUENCE}", printable(part)), advice })
    };
    std::iter::once((address, address, true)).chain(values).filter_map(slip).collect()
}

/// Returns the slip in a lock's name, if it has one.
pub(super) fn in_name(name: &str) -> Option<Slip> {
    let (problem, advice) = in_argument(name)?;
    Some(Slip { what: format!("the name '{}' contains {problem}, {CONSEQUENCE}", printable(name)), advice })
}

/// Returns a warning if `--tick` or `--once-per` has a slip.
pub(crate) fn tick_warning(tick: Option<&str>, once_per: Option<Period>) -> Option<String> {
    if let Some(Period::PartOfDay { length, has_unit: false }) = once_per {
        let number = length.as_secs_f64();
        return Some(format!("--once-per {number} means {number} seconds; add a unit, such as s, m or h"));
    }
    let (tick, (problem, advice)) = tick.zip(tick.and_then(in_argument))?;
    Some(format!(
        "the tick '{}' contains {problem}, so it may name another run than intended; {advice}",
        printable(tick)
    ))
}

/// Returns the problem with a name or a tick, and the advice.
fn in_argument(text: &str) -> Option<(&'static str, &'static str)> {
    if has_variable(text) {
        Some((VARIABLE, "check the quotes, and that a shell runs this command"))
    } else if has_stray_space(text) {
        Some((SPACE, "check the line ends of the script, and the text that it comes from"))
    } else {
        None
    }
}

const VARIABLE: &str = "what looks like an unexpanded variable";
const SPACE: &str = "stray white space or an invisible character";
const CONSEQUENCE: &str = "so it may select another lock than intended";

/// Returns whether one of `options` follows a separator, as in `app:?lease=10s` or `/dir&shared`.
fn has_misplaced_option(text: &str, options: &[&str]) -> bool {
    text.match_indices(['?', '&', ';', ',', ' ']).any(|(at, separator)| {
        // A list of hosts or a path may well end in a word such as `user`.
        let may_lack_value = matches!(separator, "?" | "&");
        let mut rests = options.iter().filter_map(|option| text[at + 1..].strip_prefix(option));
        rests.any(|rest| rest.starts_with('=') || may_lack_value && rest.is_empty())
    })
}

/// Looks for `$NAME`, `${…}`, `$(…)` and `%NAME%`. A `$` inside a word, as in `Outer$Inner`, doesn't count.
fn has_variable(text: &str) -> bool {
    let is_shell_variable = |(at, _): (usize, &str)| {
        let before = &text[..at];
        let after = &text[at + 1..];
        after.starts_with(['{', '('])
            || after.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
                && !before.ends_with(char::is_alphanumeric)
    };
    let is_windows_variable = |(at, _): (usize, &str)| {
        let name = text[at + 1..].split_once('%').map_or("", |(name, _)| name);
        name.len() > 2 && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
    };
    text.match_indices('$').any(is_shell_variable) || text.match_indices('%').any(is_windows_variable)
}

fn has_stray_space(text: &str) -> bool {
    text.trim() != text || escape(text) != text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(all(feature = "file", feature = "redis"))]
    #[test]
    fn slips_in_urls_are_shown_without_secrets() {
        for (url, shown) in [
            ("redis://h?prefix=app:?lease=10s", "'prefix=app:?lease=10s'"),
            ("redis://h?password=hunter2&prefix=app:;db=1", "'prefix=app:;db=1'"),
            ("redis://h?prefix=app:?password=hunter2", "'prefix=app:?password=***'"),
            ("redis://h?prefix=app: password=a,hunter2", "'prefix=app: password=***'"),
            ("redis://u:hunter2@${HOST}", "'redis://u:***@${HOST}'"),
            ("redis://h?prefix=$ENV:", "'prefix=$ENV:'"),
            ("redis://h?prefix=app: &db=1", "'prefix=app: '"),
            ("file:///dir&shared=true", "'file:///dir&shared=true'"),
            ("file:///dir&shared", "'file:///dir&shared'"),
            ("file:///C:/%APPDATA%/locks", "%APPDATA%"),
            ("file:///dir ?shared=true", "'file:///dir '"),
        ] {
            let found = format!("{:?}", in_url(url));
            assert!(found.contains(shown) && !found.contains("hunter2"), "{url}: {found}");
        }
        for url in [
            "file:///my dir/R&D/%C3%BC%E2%80%AF?shared=true&leave-free=20%",
            "redis://h?prefix=app:%3Flease=10s&key-format={{app}}:{}",
            "redis://u:$ecret@h?password=a?lease=$b&$rest= c",
            "redlock://?node=redis://a?db=1&node=b:1,user=u",
            "redlock://a,b,db",
            "h:1, user=u",
        ] {
            assert!(in_url(url).is_empty(), "{url}: {:?}", in_url(url));
        }
    }

    #[test]
    fn only_suspicious_names_have_slips() {
        for name in ["nightly\r", " b", "a\u{a0}", "\u{feff}a", "job-$HOST", "a${B}", "$(date)", "%USERNAME%"] {
            assert!(in_name(name).is_some(), "{name:?}");
        }
        for name in ["nightly backup", "Outer$Inner", "5$", "$5", "a?b=c&d", "50%-60%", "Zürich"] {
            assert!(in_name(name).is_none(), "{name:?}");
        }
    }
}
