//! The holds and queue entries that the server had. Only a simulated server reports them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Claim;

#[derive(Default)]
pub(super) struct ServerView<'a> {
    /// The claims on each lock after each change, in order of time.
    changes: BTreeMap<&'a str, Vec<(Duration, &'a [Claim])>>,
}

impl<'a> ServerView<'a> {
    pub(super) fn add(&mut self, at: Duration, lock: &'a str, claims: &'a [Claim]) {
        self.changes.entry(lock).or_default().push((at, claims));
    }

    /// Returns the claims that `process` had on `lock` at some time from `from` to `to`, or `None` if the server
    /// doesn't report them.
    pub(super) fn claims(
        &self,
        lock: &str,
        process: usize,
        from: Duration,
        to: Duration,
    ) -> Option<impl Iterator<Item = &Claim>> {
        let changes = self.changes.get(lock).map_or(&[][..], Vec::as_slice);
        let current = changes.partition_point(|(at, _)| *at < from).saturating_sub(1);
        let claims = changes[current..].iter().take_while(move |(at, _)| *at <= to).flat_map(|(_, claims)| *claims);
        (!self.changes.is_empty()).then(|| claims.filter(move |claim| claim.process == process))
    }

    /// Like [`Self::claims`], but returns whether there was one.
    pub(super) fn had_claim(&self, lock: &str, process: usize, from: Duration, to: Duration) -> Option<bool> {
        self.claims(lock, process, from, to).map(|mut claims| claims.next().is_some())
    }
}
