//! Lets a physical name such as `-576242034,-1690517505` be NAME, although clap takes it for options.
//!
//! Such a word is masked with a leading NUL, which no real argument contains, and the parser of NAME removes the mask.

use std::ffi::OsString;

use clap::builder::{OsStringValueParser, StringValueParser, TypedValueParser};

const MASK: char = '\0';

/// Masks the first pair of numbers that starts with a minus sign. Returns whether there was one.
pub(super) fn mask_next(line: &mut [OsString]) -> bool {
    let is_pair = |word: &str| {
        word.starts_with('-')
            && word.split_once(',').is_some_and(|(a, b)| a.parse::<i64>().and(b.parse::<i64>()).is_ok())
    };
    let has_physical_names = line.iter().any(|word| word == "--physical");
    let word = line.iter_mut().take_while(|word| *word != "--").find(|word| word.to_str().is_some_and(is_pair));
    word.filter(|_| has_physical_names).map(|word| *word = format!("{MASK}{}", word.display()).into()).is_some()
}

pub(super) fn name() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(|name| name.trim_start_matches(MASK).to_owned())
}

/// Like [`name`], for a word that needn't be Unicode.
pub(super) fn os_name() -> impl TypedValueParser<Value = OsString> {
    let unmask =
        |name: OsString| name.to_str().and_then(|name| name.strip_prefix(MASK)).map(OsString::from).unwrap_or(name);
    OsStringValueParser::new().map(unmask)
}
