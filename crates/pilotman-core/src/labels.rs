//! Labels that identify a program as the holder of a lock.

use crate::backend::host_name;
use crate::{Error, Result};

/// Key-value pairs, such as `deploy=blue`, that are shown next to the holder of a lock. Don't put secrets in them.
///
/// ```
/// let labels = pilotman_core::Labels::of([("deploy", "blue"), ("ticket", "OPS-7, second try")])?;
/// assert_eq!(labels.as_str(), r#"deploy=blue ticket="OPS-7, second try""#);
/// # Ok::<(), pilotman_core::Error>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels(String);

impl Labels {
    /// The maximum combined length of all labels. Some servers store less: see
    /// [`Environment::labelled`](crate::backend::Environment::labelled).
    pub const MAX_LENGTH: usize = 128;

    /// Creates an empty set of labels.
    pub const fn new() -> Self {
        Self(String::new())
    }

    /// Creates labels from key-value pairs. Keys may contain letters, digits and the characters `-._/`. Values must be
    /// printable ASCII, because some servers store nothing else. Runs of spaces are collapsed.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for other characters, an empty key or value, or labels of more than [`Self::MAX_LENGTH`]
    /// characters.
    pub fn of<K: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (K, V)>) -> Result<Self> {
        let labels = pairs.into_iter().map(|(key, value)| format_label(key.as_ref(), value.as_ref()));
        let text = labels.collect::<Result<Vec<_>>>()?.join(" ");
        if text.len() > Self::MAX_LENGTH {
            let length = text.len();
            let limit = Self::MAX_LENGTH;
            return Err(Error::misconfigured(format!("the labels have {length} characters, but the limit is {limit}"))
                .with_advice("use fewer labels or shorter ones"));
        }
        Ok(Self(text))
    }

    /// Returns the labels in display form, or an empty string if there are none.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn format_label(key: &str, value: &str) -> Result<String> {
    let advise = |error: Error| error.with_advice("write KEY=VALUE, such as deploy=blue");
    let is_key_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '/');
    if key.is_empty() || !key.chars().all(is_key_char) {
        return Err(advise(Error::misconfigured("a label key may only contain letters, digits and -._/")));
    }
    let words: Vec<&str> = value.split(' ').filter(|word| !word.is_empty()).collect();
    if words.is_empty() || !words.iter().all(|word| word.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(advise(Error::misconfigured(format!(
            "the label '{key}' needs a value of printable ASCII characters"
        ))));
    }
    let quote = if words.len() > 1 { "\"" } else { "" };
    Ok(format!("{key}={quote}{}{quote}", words.join(" ")))
}

/// Describes this process and its labels: `pid 4711 on web-1 deploy=blue`.
pub(crate) fn process(labels: &str) -> String {
    describe_pid(std::process::id(), labels)
}

/// Describes a process of this host and its labels.
pub(crate) fn describe_pid(pid: u32, labels: &str) -> String {
    join(&format!("pid {pid} on {}", host_name()), labels, usize::MAX)
}

/// Appends labels to a name, truncating the labels with `...` so that the result fits into `limit` bytes.
pub(crate) fn join(name: &str, labels: &str, limit: usize) -> String {
    const ELLIPSIS: &str = "...";
    let room = limit.saturating_sub(name.len() + 1);
    match labels.len() {
        0 => name.to_owned(),
        length if length <= room => format!("{name} {labels}"),
        // Labels are ASCII, so every index is a character boundary.
        _ if room > 2 * ELLIPSIS.len() => format!("{name} {}{ELLIPSIS}", &labels[..room - ELLIPSIS.len()]),
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_labels_are_rejected() {
        let long = "x".repeat(Labels::MAX_LENGTH);
        for (key, value) in
            [("", "a"), ("a b", "c"), ("a=b", "c"), ("a", ""), ("a", " "), ("a", "\x1b[2J"), ("a", "ü"), ("a", &long)]
        {
            let refused = Labels::of([("deploy", "blue"), (key, value)]);
            assert_eq!(refused.unwrap_err().kind(), crate::ErrorKind::Misconfigured, "{key:?} {value:?}");
        }
        assert_eq!(Labels::of([("a", "  b   c ")]).unwrap().as_str(), r#"a="b c""#);
    }

    #[test]
    fn long_labels_are_truncated_with_dots() {
        assert_eq!(join("pilotman", "", 4), "pilotman");
        assert_eq!(join("pilotman", "deploy=blue", 20), "pilotman deploy=blue");
        assert_eq!(join("pilotman", "deploy=green", 20), "pilotman deploy=g...");
        assert_eq!(
            join("pilotman", "deploy=blue", 15),
            "pilotman",
            "labels should be omitted if too little would remain"
        );
    }
}
