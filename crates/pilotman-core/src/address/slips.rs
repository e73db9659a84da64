//! Refuses slips that would silently select other locks: a wrong separator, an unexpanded variable, stray white space.
//!
//! The checks read the URL as it is written, so percent-encoding says that an unusual text is meant. The errors quote
//! only the names of known options, because any other text may be a misplaced secret.

use percent_encoding::percent_decode_str;

use super::{LOCK_OPTIONS, UrlOption};
use crate::{Error, Result};

const SEPARATORS: [char; 5] = ['?', '&', ';', ',', ' '];

/// The values of these options have a syntax of their own, as in `options=-c search_path=$user,public`.
const NESTED_OPTIONS: [&str; 3] = ["acl", "connect-string", "options"];

/// The values of these options only describe the client, so a stray character in them selects no other lock.
const LABEL_OPTIONS: [&str; 4] = ["appName", "application-name", "client-name", "holder-command"];

/// The value of this option is an address, which is checked when it is parsed.
const ADDRESS_OPTION: &str = "node";

/// How the names of passwords end, also those that only other programs know.
const PASSWORD_ENDINGS: [&str; 4] = ["passwd", "password", "pwd", "secret"];

/// Characters without width, which come with text that is copied from a document.
const INVISIBLE: [char; 6] = ['\u{ad}', '\u{200b}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'];

/// Checks the text after a URL's `://`. `backend_options` are the options of its backend.
pub(super) fn check(text: &str, backend_options: &[&[UrlOption]]) -> Result<()> {
    let options: Vec<UrlOption> = backend_options.iter().copied().flatten().chain(LOCK_OPTIONS).copied().collect();
    // The URL parser drops these characters, so they select nothing.
    let text = text.replace(['\t', '\r', '\n'], "");
    let (address, query) = text.split_once('?').unwrap_or((&text, ""));

    let hosts_and_path = without_login(address);
    let place = "the host or path of this URL";
    check_separators(place, hosts_and_path, &SEPARATORS, &options)?;
    check_characters(place, hosts_and_path)?;

    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.try_for_each(|(name, value)| check_option(name, value, &options))
}

fn without_login(address: &str) -> &str {
    let authority = address.split('/').next().unwrap_or_default();
    &address[authority.rfind('@').map_or(0, |at| at + 1)..]
}

fn check_option(given: &str, value: &str, options: &[UrlOption]) -> Result<()> {
    // `options[key]` is a form of `options`.
    let given = given.split('[').next().unwrap_or_default();
    // An unknown option is refused later.
    let Some((option, name)) = find_option(given, options) else { return Ok(()) };
    let main_name = option.names[0];
    let is_secret = name == main_name && option.names.iter().any(|alias| alias.ends_with("-env"));
    if is_secret || main_name == ADDRESS_OPTION {
        return Ok(());
    }

    let place = format!("the option '{name}'");
    if NESTED_OPTIONS.contains(&main_name) {
        return check_separators(&place, value, &['?'], options);
    }
    check_separators(&place, value, &SEPARATORS, options)?;
    if LABEL_OPTIONS.contains(&main_name) { Ok(()) } else { check_characters(&place, value) }
}

/// Returns the option that has this name in any case, and the documented spelling of the name.
fn find_option(given: &str, options: &[UrlOption]) -> Option<(UrlOption, &'static str)> {
    options.iter().find_map(|option| {
        let name = option.names.iter().find(|name| name.eq_ignore_ascii_case(given))?;
        Some((*option, *name))
    })
}

/// Fails if an option follows one of `separators`, as in `app:?lease=10s` or `/dir&shared`.
fn check_separators(place: &str, text: &str, separators: &[char], options: &[UrlOption]) -> Result<()> {
    const ADVICE: &str = "write ? before the first option, and & before each other one";

    for (at, separator) in text.match_indices(separators) {
        let rest = &text[at + 1..];
        let given = match rest.split_once('=') {
            Some((given, _)) => given,
            None if matches!(separator, "?" | "&") => rest,
            // A list of hosts or a path may well end in a word such as `user`.
            None => continue,
        };
        if rest.contains('=') && is_password_name(given) {
            let what = format!("{place} contains a password, which would become part of a name that others can read");
            return Err(refusal(what, ADVICE, &format!("that '{separator}'"), separator));
        }
        if let Some((_, name)) = find_option(given, options) {
            let what = format!("{place} contains the option '{name}', which would be ignored");
            return Err(refusal(what, ADVICE, &format!("that '{separator}'"), separator));
        }
    }
    Ok(())
}

fn is_password_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_word = name.chars().all(|c| c.is_ascii_alphabetic() || c == '-' || c == '_');
    is_word && PASSWORD_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn check_characters(place: &str, text: &str) -> Result<()> {
    const HARM: &str = "so it would select other locks than intended";

    if has_variable(text) {
        let sign = if text.contains('$') { "$" } else { "%" };
        let what = format!("{place} contains an unexpanded variable, {HARM}");
        return Err(refusal(what, "put the variable's value there", &format!("each {sign}"), sign));
    }
    if let Some(stray) = stray_character(text) {
        let what = format!("{place} contains stray white space or an invisible character, {HARM}");
        return Err(refusal(what, &format!("remove the {}", stray.escape_unicode()), "it", &stray.to_string()));
    }
    Ok(())
}

/// The URL may be in use, so the advice also says how to keep its locks: by percent-encoding `character`.
fn refusal(what: String, correction: &str, described: &str, character: &str) -> Error {
    let encoded = percent_encoding::utf8_percent_encode(character, percent_encoding::NON_ALPHANUMERIC);
    Error::misconfigured(what).with_advice(format!(
        "{correction}, and change all machines together, because that can change the locks; to keep the text, write \
         {described} as {encoded}"
    ))
}

/// Returns whether `text` has `$NAME`, `${…}`, `$(…)` or `%NAME%`. A `$` inside a word, as in `Outer$Inner`,
/// doesn't count.
pub fn has_variable(text: &str) -> bool {
    let is_shell_variable = |(at, _): (usize, &str)| {
        let after = &text[at + 1..];
        let starts_name = after.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
        after.starts_with(['{', '(']) || starts_name && !text[..at].ends_with(char::is_alphanumeric)
    };
    let is_windows_variable = |(at, _): (usize, &str)| {
        let name = text[at + 1..].split_once('%').map_or("", |(name, _)| name);
        let is_name = name.len() > 2 && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
        // `%C3%BCBER%20` is percent-encoded text, but `%DATE%` decodes to nothing valid.
        let starts_with_escape = name.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
        is_name && !(starts_with_escape && percent_decode_str(text).decode_utf8().is_ok())
    };
    text.match_indices('$').any(is_shell_variable) || text.match_indices('%').any(is_windows_variable)
}

/// Returns the white space at either end of `text`, or else its first invisible character.
pub fn stray_character(text: &str) -> Option<char> {
    let at_ends = text.chars().next().into_iter().chain(text.chars().next_back()).filter(|c| c.is_whitespace());
    at_ends.chain(text.chars().filter(|c| c.is_control() || INVISIBLE.contains(c))).next()
}
