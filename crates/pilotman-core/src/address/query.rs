//! Parses the options in a URL's query string.

use std::fmt;
use std::time::Duration;

use url::Url;

use super::{UrlOption, parse_duration};
use crate::waiver::parse_waivers;
use crate::{Error, LockOptions, NameRule, Result};

crate::url_options! {
    /// The options that every backend's URL accepts.
    pub const LOCK_OPTIONS;
    /// How long a hold lasts unless it is renewed. Only for backends with leases.
    LEASE = "lease", default "the backend's";
    /// The longest pause between attempts when a waiter polls.
    RETRY = "retry" | "max-poll-interval", default "the backend's";
    /// How long a holder may keep a lock.
    HOLD_AT_MOST = "hold-at-most", default "no limit";
    /// `true` gives every hold a fencing token. `false` gives one only to fenced locks.
    TOKENS = "tokens", default "on if they need no extra request";
    /// How long a server may take to answer one request. etcd, Kubernetes and MongoDB have longer defaults.
    OPERATION_TIMEOUT = "operation-timeout", default "a sixth of the lease, 2 s at most";
    /// The unsafe setups to accept, separated by commas: `eviction`, `cluster`, `read-only`, `other-database`, `mount`.
    ALLOW = "allow";
}

/// The options of one URL. A backend consumes those it supports, and [`finish`](Self::finish) rejects any others.
///
/// The `take` methods remove an option from the query. They return `None` for an absent option, and `Misconfigured` for
/// an invalid value.
#[derive(Clone)]
pub struct Query {
    remaining: Vec<(String, String)>,
    /// The names that the backend has asked for.
    known: Vec<&'static str>,
    /// Set if an option was given twice. Contains the name used each time. The two differ if one is an alias.
    duplicate: Option<(&'static str, &'static str)>,
    /// The names that may be part of a secret in which `&` or `?` wasn't encoded. Errors don't quote them.
    hidden: Vec<String>,
}

impl Query {
    /// Creates a query from names and their decoded values.
    pub fn new(options: Vec<(String, String)>) -> Self {
        // The options before an `@` may be the rest of `user:password`.
        let last_at = options.iter().rposition(|(name, value)| name.contains('@') || value.contains('@'));
        let hidden = options.iter().take(last_at.map_or(0, |at| at + 1)).map(|(name, _)| name.clone()).collect();
        let mut query = Self { remaining: options, known: Vec::new(), duplicate: None, hidden };
        // A value can be an address with options of its own.
        query.hide_after(|_, value| value.to_ascii_lowercase().contains("password="));
        query
    }

    /// Keeps errors from quoting the options that follow the first secret. `is_secret` gets a name and a value.
    pub(super) fn hide_after(&mut self, is_secret: impl Fn(&str, &str) -> bool) {
        let following = self.remaining.iter().skip_while(|(name, value)| !is_secret(name, value)).skip(1);
        self.hidden.extend(following.map(|(name, _)| name.clone()));
    }

    pub(super) fn parse(url: &Url) -> Self {
        // Unlike in a web form, `+` is not a space, because access keys often contain it.
        let query = url.query().unwrap_or_default().replace('+', "%2B");
        Self::new(url::form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// Takes all occurrences of an option, and returns their names and values in order.
    pub fn take_all(&mut self, option: UrlOption) -> Vec<(&'static str, String)> {
        self.known.extend(option.names);
        let mut taken = Vec::new();
        self.remaining.retain_mut(|(given, value)| {
            let name = option.names.iter().find(|name| *name == given);
            taken.extend(name.map(|name| (*name, std::mem::take(value))));
            name.is_none()
        });
        taken
    }

    /// Takes all occurrences of `name` and `name[key]`, and returns their keys and values in order.
    pub fn take_keyed(&mut self, option: UrlOption) -> Vec<(Option<String>, String)> {
        self.known.extend(option.names);
        let mut taken = Vec::new();
        self.remaining.retain_mut(|(given, value)| {
            let (name, key) = match given.strip_suffix(']').and_then(|rest| rest.split_once('[')) {
                Some((name, key)) if !key.is_empty() => (name, Some(key.to_owned())),
                _ => (given.as_str(), None),
            };
            let is_match = option.names.contains(&name);
            taken.extend(is_match.then(|| (key, std::mem::take(value))));
            !is_match
        });
        taken
    }

    /// Takes an option. Returns the name that the URL uses for it, and its value.
    pub(super) fn take_named(&mut self, option: UrlOption) -> Option<(&'static str, String)> {
        let taken = self.take_all(option);
        if let [(first, _), (second, _), ..] = taken[..] {
            self.duplicate.get_or_insert((first, second));
        }
        taken.into_iter().next()
    }

    /// Takes an option as text.
    pub fn take(&mut self, option: UrlOption) -> Option<String> {
        self.take_named(option).map(|(_, value)| value)
    }

    /// Takes `name=value`, and returns whether the URL had it.
    pub fn take_exact(&mut self, name: &str, value: &str) -> bool {
        let position = self.remaining.iter().position(|given| given.0 == name && given.1 == value);
        let Some(position) = position else { return false };
        self.remaining.remove(position);
        true
    }

    /// Takes an option that can also be set elsewhere in the URL, and fails if it is set in both places. `in_url` is
    /// the value found outside the query, and `label` names the option in errors.
    pub fn take_or(&mut self, option: UrlOption, in_url: Option<String>, label: &str) -> Result<Option<String>> {
        match (in_url, self.take(option)) {
            (Some(_), Some(_)) => {
                Err(Error::misconfigured(format!("the {label} is given twice, in the URL and as an option")))
            }
            (in_url, value) => Ok(in_url.or(value)),
        }
    }

    /// Takes an option whose value is a keyword, and converts the value to lower case with hyphens.
    pub fn take_word(&mut self, option: UrlOption) -> Option<String> {
        self.take(option).map(|word| normalize(&word))
    }

    /// Takes an option whose only valid value is `dotnet`, and returns whether the URL had it.
    pub fn take_dotnet(&mut self, option: UrlOption) -> Result<bool> {
        let parse = |text: &str| (normalize(text) == "dotnet").then_some(());
        Ok(self.take_as(option, "dotnet, which selects the layout of the .NET library", parse)?.is_some())
    }

    /// Takes a duration in the format of [`parse_duration`].
    pub fn take_duration(&mut self, option: UrlOption) -> Result<Option<Duration>> {
        self.take_as(option, "a duration like 500ms, 10s or 1h30m", |text| parse_duration(text).ok())
    }

    /// Takes a boolean. An option without a value is true.
    pub fn take_bool(&mut self, option: UrlOption) -> Result<Option<bool>> {
        self.take_as(option, "true or false", |text| match normalize(text).as_str() {
            "true" | "1" | "yes" | "on" | "" => Some(true),
            "false" | "0" | "no" | "off" => Some(false),
            _ => None,
        })
    }

    /// Takes a whole number.
    pub fn take_number(&mut self, option: UrlOption) -> Result<Option<u32>> {
        self.take_as(option, "a number", |text| text.trim().parse().ok())
    }

    /// Takes a percentage. The percent sign is optional.
    pub fn take_share(&mut self, option: UrlOption) -> Result<Option<u32>> {
        self.take_as(option, "a percentage like 20%", |text| text.trim().trim_end_matches('%').trim_end().parse().ok())
    }

    /// Takes a rule for mapping lock names.
    pub fn take_names(&mut self, option: UrlOption) -> Result<Option<NameRule>> {
        self.take_as(option, "dotnet, strict or exact", |text| match normalize(text).as_str() {
            "dotnet" => Some(NameRule::DotNet),
            "strict" => Some(NameRule::Strict),
            "exact" => Some(NameRule::Exact),
            _ => None,
        })
    }

    /// Takes an option and parses it. `expected` describes a valid value.
    fn take_as<T>(&mut self, option: UrlOption, expected: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>> {
        let Some((name, text)) = self.take_named(option) else { return Ok(None) };
        parse(&text).map(Some).ok_or_else(|| Error::misconfigured(format!("the option '{name}' must be {expected}")))
    }

    /// Takes the [`LOCK_OPTIONS`].
    pub fn take_lock_options(&mut self) -> Result<LockOptions> {
        let mut options = LockOptions {
            lease: self.take_duration(LEASE)?,
            retry: self.take_duration(RETRY)?,
            hold_at_most: self.take_duration(HOLD_AT_MOST)?,
            ..LockOptions::default()
        };
        let parse_timeout = |text: &str| parse_duration(text).ok().filter(|timeout| !timeout.is_zero());
        options.operation_timeout =
            self.take_as(OPERATION_TIMEOUT, "a duration above zero, like 10s", parse_timeout)?;
        if let Some(tokens) = self.take_bool(TOKENS)? {
            options.token = tokens;
            options.without_token = !tokens;
        }
        options.allow = parse_waivers(&self.take(ALLOW).unwrap_or_default(), "the option 'allow'")?;
        Ok(options)
    }

    /// Fails if the URL has one of the [`LOCK_OPTIONS`].
    pub fn refuse_lock_options(&self, advice: &'static str) -> Result<()> {
        LOCK_OPTIONS
            .iter()
            .try_for_each(|option| self.refuse(option.names, "it configures the locks, not the backend", advice))
    }

    /// Fails if the URL has one of these options. Use it to explain why this backend lacks an option that others have.
    pub fn refuse(&self, names: &[&str], why: &str, advice: &'static str) -> Result<()> {
        match self.remaining.iter().find(|(given, _)| names.contains(&given.as_str())) {
            Some((name, _)) => {
                Err(Error::misconfigured(format!("the option '{name}' is not supported here: {why}"))
                    .with_advice(advice))
            }
            None => Ok(()),
        }
    }

    /// Describes the first option that was not taken, for an error message.
    pub fn first_remaining(&self) -> Option<String> {
        let (name, _) = self.remaining.first()?;
        if self.hidden.contains(name) {
            return Some("an option that may be part of a secret (in which & must be written as %26)".into());
        }
        // Text that doesn't look like a name may be a misplaced secret, so don't quote it.
        let is_name = name.len() <= 40 && name.bytes().all(|b| b.is_ascii_lowercase() || b == b'-' || b == b'_');
        Some(if is_name { format!("the option '{name}'") } else { "an option of the URL".into() })
    }

    /// Returns the sorted names of all options that the backend has asked for so far.
    pub fn known_names(&self) -> Vec<&'static str> {
        let mut known = self.known.clone();
        known.sort_unstable();
        known.dedup();
        known
    }

    /// Fails if an option was given twice or is unknown. An option is unknown if no `take` method has consumed it.
    pub fn finish(self) -> Result<()> {
        match (self.duplicate, self.first_remaining()) {
            (Some((name, other)), _) if name == other => {
                Err(Error::misconfigured(format!("the option '{name}' is given twice")))
            }
            (Some((name, other)), _) => {
                Err(Error::misconfigured(format!("'{name}' and '{other}' are the same option"))
                    .with_advice("remove one of them"))
            }
            (None, Some(option)) => {
                let advice = match self.nearest_known_name() {
                    Some(name) => format!("did you mean '{name}'?"),
                    None => format!("the options are {}", self.known_names().join(", ")),
                };
                Err(Error::misconfigured(format!("{option} is unknown")).with_advice(advice))
            }
            (None, None) => Ok(()),
        }
    }

    /// Returns the known name of which the first remaining one is probably a misspelling.
    fn nearest_known_name(&self) -> Option<&'static str> {
        // A suggestion would give away most of a word in a secret.
        let (given, _) = self.remaining.first().filter(|(name, _)| name.len() <= 40 && !self.hidden.contains(name))?;
        let given = normalize(given);
        let (edits, name) = self.known.iter().map(|name| (count_edits(&given, &normalize(name)), *name)).min()?;
        (edits <= given.len() / 3).then_some(name)
    }
}

impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query").finish_non_exhaustive()
    }
}

/// Counts the insertions, deletions, replacements and swaps of neighbours that turn one word into the other.
fn count_edits(from: &str, to: &str) -> usize {
    let from = from.as_bytes();
    let to = to.as_bytes();
    // `edits[i][j]` is the count for the first `i` bytes of `from` and the first `j` of `to`.
    let mut edits: Vec<Vec<usize>> = (0..=from.len()).map(|i| (i..=i + to.len()).collect()).collect();
    for (i, a) in from.iter().enumerate() {
        for (j, b) in to.iter().enumerate() {
            let fewest = (edits[i][j] + usize::from(a != b)).min(edits[i][j + 1] + 1).min(edits[i + 1][j] + 1);
            let is_swap = i > 0 && j > 0 && *a == to[j - 1] && from[i - 1] == *b;
            edits[i + 1][j + 1] = if is_swap { fewest.min(edits[i - 1][j - 1] + 1) } else { fewest };
        }
    }
    edits[from.len()][to.len()]
}

/// Normalizes a keyword to lower case with hyphens, so that `VERIFY_CA` matches `verify-ca`.
fn normalize(word: &str) -> String {
    word.trim().to_ascii_lowercase().replace('_', "-")
}
