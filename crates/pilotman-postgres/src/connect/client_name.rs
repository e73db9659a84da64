//! Describes a client in its sessions' `application_name`, because the server knows only keys and addresses.
//!
//! The form is `pilotman 4711@web-1 #nightly deploy=blue`: the process, the lock and the labels, each optional. It is
//! sent with the login, so it costs no round trip. A session may hold other locks later, so a reader checks the name.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::Name;

use crate::connect::MAX_APPLICATION_NAME;

/// The default `application_name`. Any other is the user's choice, and gets only the labels.
pub(crate) const DEFAULT: &str = "pilotman";

/// The name of a client's lock, for as long as it has used only one.
#[derive(Debug, Default)]
pub(crate) struct SoleLock {
    first: OnceLock<Name>,
    has_others: AtomicBool,
}

impl SoleLock {
    pub(crate) fn add(&self, name: &Name) {
        if self.first.get_or_init(|| name.clone()) != name {
            self.has_others.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn name(&self) -> Option<&str> {
        self.first
            .get()
            .filter(|name| !name.is_physical() && !self.has_others.load(Ordering::Relaxed))
            .map(Name::as_str)
    }
}

/// Adds the process and the lock to `labelled`, which is [`DEFAULT`] with the labels. Leaves out what doesn't fit.
pub(crate) fn describe(labelled: &str, pid: u32, host: &str, lock: Option<&str>) -> String {
    let mut room = MAX_APPLICATION_NAME.saturating_sub(labelled.len());
    let mut if_it_fits = |word: String| {
        if word.len() < room && word.bytes().all(|byte| byte.is_ascii_graphic()) {
            room -= word.len() + 1;
            format!(" {word}")
        } else {
            String::new()
        }
    };
    // The lock comes first, because the server at least knows the client's address.
    let lock = lock.map(|lock| if_it_fits(format!("#{lock}"))).unwrap_or_default();
    let process = if_it_fits(format!("{pid}@{host}"));
    labelled.replacen(DEFAULT, &format!("{DEFAULT}{process}{lock}"), 1)
}

/// What a session says about its client.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Client<'a> {
    /// The pid and the host.
    pub(crate) process: Option<(u32, &'a str)>,
    pub(crate) lock: Option<&'a str>,
    /// Starts with a space, unless it is empty.
    pub(crate) labels: &'a str,
}

impl<'a> Client<'a> {
    /// Returns `None` for a name other than [`DEFAULT`].
    pub(crate) fn parse(application_name: &'a str) -> Option<Self> {
        let mut rest =
            application_name.strip_prefix(DEFAULT).filter(|rest| rest.is_empty() || rest.starts_with(' '))?;
        let mut client = Self::default();
        while let Some(word) = rest.strip_prefix(' ').and_then(|rest| rest.split(' ').next()) {
            let process = word.split_once('@').and_then(|(pid, host)| Some((pid.parse().ok()?, host)));
            match (word.strip_prefix('#'), process) {
                (Some(lock), _) => client.lock = Some(lock),
                (_, Some(process)) => client.process = Some(process),
                _ => break,
            }
            rest = &rest[word.len() + 1..];
        }
        Some(Self { labels: rest, ..client })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_is_read_back() {
        let text = describe("pilotman at=\"a #b\"", 7, "web-1", Some("1@a"));
        assert_eq!(text, "pilotman 7@web-1 #1@a at=\"a #b\"");
        let client = Client { process: Some((7, "web-1")), lock: Some("1@a"), labels: " at=\"a #b\"" };
        assert_eq!(Client::parse(&text), Some(client));
        assert_eq!([Client::parse("pilotman"), Client::parse("pilotmanual")], [Some(Client::default()), None]);
    }

    #[test]
    fn part_that_does_not_fit_is_left_out() {
        let long = "x".repeat(53);
        assert_eq!(describe(DEFAULT, 7, "h", Some(&long)), format!("pilotman #{long}"));
        for lock in [&format!("{long}x"), "a b", "ü"] {
            assert_eq!(describe(DEFAULT, 7, "h", Some(lock)), "pilotman 7@h");
        }
    }
}
