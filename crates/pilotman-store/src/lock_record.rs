//! The state of one lock as it is stored, in format 1.

use std::time::Duration;

use pilotman_core::backend::{AttemptId, Holder, drift};
use pilotman_core::clock::Time;
use pilotman_core::{Error, Primitive, Result};
use serde::{Deserialize, Serialize};

use crate::traffic::Round;
use crate::{ForeignHold, ShownHold, TextFilter};

const FORMAT: u32 = 1;
/// A record of this size takes no more holders. The rest of the 256 kB is for the queue, an election and a job.
pub(crate) const MAX_BYTES: usize = 200_000;
/// The margins for clocks stop growing at this lease. A tenth of a week would be 17 hours.
pub(crate) const LONG_LEASE: Duration = Duration::from_secs(300);

/// Passes every record that has a hold. JSON escapes the quotes within a name, so only the field itself looks like this.
pub(crate) const MAY_BE_HELD: TextFilter = TextFilter::Lacks(r#""holds":[]"#);
/// Passes every record that has a job.
pub(crate) const MAY_BE_JOB: TextFilter = TextFilter::Contains(r#""job""#);

/// A time on the store's clock, in microseconds since 1970.
pub(crate) type Stamp = u64;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LockRecord {
    #[serde(rename = "pilotman")]
    format: u32,
    /// The lock's name, for listings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// Differs in every write, because a store may derive the version from the text.
    pub(crate) nonce: String,
    /// The last fencing token.
    pub(crate) token: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) round: Option<Round>,
    pub(crate) holds: Vec<Entry>,
    /// Releases up to 0.1.11 store the first waiter here. Parsing moves it into the queue.
    #[serde(skip_serializing)]
    next: Option<Entry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) queue: Vec<Entry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) election: Option<Published>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) job: Option<Published>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    Mutex,
    Read,
    Write,
    Permit,
}

/// A hold or a waiter.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The attempt's id.
    pub(crate) id: String,
    pub(crate) mode: Mode,
    pub(crate) owner: String,
    pub(crate) lease_ms: u64,
    /// The nonce of the write that started the current lease.
    pub(crate) renewal: String,
    /// When the store applied that write. The writer can't know it, so the next write fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) renewed: Option<Stamp>,
    /// When the hold began, or the waiter's ticket.
    pub(crate) since: Stamp,
    pub(crate) token: u64,
    /// How long a write of the process takes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) write_ms: Option<u32>,
    /// How many holders the waiter's lock can have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<u32>,
    /// The lease that the waiter had before the queue was called.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) own_lease_ms: Option<u64>,
    /// When this process may remove the entry, on its own clock.
    #[serde(skip, default = "never")]
    pub(crate) expires: Time,
    /// When this process has watched the renewal for a whole lease. Unlike `expires`, it relies on no other clock.
    #[serde(skip, default = "never")]
    pub(crate) outlasted: Time,
    /// Whether the entry stands for a [`ForeignHold`], which is not part of the text.
    #[serde(skip)]
    pub(crate) is_foreign: bool,
}

fn never() -> Time {
    Time::NEVER
}

/// The record of an election or a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Published {
    pub(crate) token: u64,
    pub(crate) revision: u32,
    pub(crate) value: String,
    /// When the store applied the first write with this token. The next write fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<Stamp>,
}

impl Mode {
    pub(crate) fn of(primitive: Primitive) -> Self {
        match primitive {
            Primitive::Mutex => Self::Mutex,
            Primitive::Read => Self::Read,
            Primitive::Permit(_) => Self::Permit,
            _ => Self::Write,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Mutex => "mutex",
            Self::Read => "read",
            Self::Write => "write",
            Self::Permit => "permit",
        }
    }
}

impl Entry {
    pub(crate) fn new(id: String, mode: Mode, lease_ms: u64, renewal: &str) -> Self {
        Self {
            id,
            mode,
            owner: String::new(),
            lease_ms,
            renewal: renewal.to_owned(),
            renewed: None,
            since: 0,
            token: 0,
            write_ms: None,
            limit: None,
            own_lease_ms: None,
            expires: Time::NEVER,
            outlasted: Time::NEVER,
            is_foreign: false,
        }
    }

    fn foreign(ForeignHold { owner, lease, renewal }: &ForeignHold) -> Self {
        Self {
            owner: owner.clone(),
            is_foreign: true,
            ..Self::new(owner.clone(), Mode::Mutex, millis(*lease), renewal)
        }
    }

    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// Starts a new lease with the write that has this nonce.
    pub(crate) fn renew(&mut self, nonce: &str) {
        self.renewal = nonce.to_owned();
        self.renewed = None;
        self.expires = Time::NEVER;
        self.outlasted = Time::NEVER;
    }

    /// Returns how long the entry lasts for a process that sees this renewal for the first time, when the store's clock
    /// shows `now`. That is a whole lease, less what the store's own times prove to have passed.
    pub(crate) fn lasts(&self, now: Stamp, resolution: Duration) -> Duration {
        // The store may be several servers, whose clocks differ a little.
        let margin = resolution + self.lease().min(LONG_LEASE) / 10;
        let passed = self.age(now).unwrap_or_default().saturating_sub(margin);
        // This process's clock can drift only over the time that it measures.
        let measured = self.lease().saturating_sub(passed.saturating_sub(LONG_LEASE));
        (self.lease() + drift(measured)).saturating_sub(passed)
    }

    /// Returns when the entry expires at the latest, if the store's clock is sure to have reached `proven` by `now`.
    pub(crate) fn proven_end(&self, proven: Stamp, resolution: Duration, now: Time) -> Time {
        self.outlasted.min(now.after(self.lasts(proven, resolution)))
    }

    pub(crate) fn age(&self, now: Stamp) -> Option<Duration> {
        self.renewed.map(|renewed| Duration::from_micros(now.saturating_sub(renewed)))
    }

    pub(crate) fn attempt(&self) -> Option<AttemptId> {
        u128::from_str_radix(&self.id, 16).ok().filter(|_| !self.is_foreign).map(AttemptId)
    }

    pub(crate) fn owner_id(&self) -> Option<String> {
        self.attempt().map(|id| id.public())
    }

    pub(crate) fn holder(&self, now: Stamp) -> Holder {
        let mut holder = Holder::default();
        holder.owner = pilotman_core::backend::printable(&self.owner, 1000);
        holder.primitive = Some(self.mode.as_str());
        holder.remaining = self.age(now).map(|age| self.lease().saturating_sub(age));
        if !self.is_foreign {
            holder.since = std::time::UNIX_EPOCH.checked_add(Duration::from_micros(self.since));
            holder.token = Some(self.token);
            holder.owner_id = self.owner_id();
            holder.set_process(&self.owner);
        }
        holder
    }
}

impl LockRecord {
    /// Parses the text of `key`.
    pub(crate) fn parse(key: &str, body: &str, foreign: Option<&ForeignHold>) -> Result<Self> {
        #[derive(Deserialize)]
        struct Header {
            pilotman: u32,
        }
        let not_a_lock = |error| {
            Error::misconfigured(format!("'{key}' holds something that is not a lock"))
                .with_advice("use another name or prefix, or remove it")
                .with_source(error)
        };
        let mut record = Self::default();
        if !body.is_empty() {
            let parsed = serde_json::from_str::<Self>(body);
            let format = match &parsed {
                Ok(Self { format: FORMAT, .. }) if body.starts_with('{') => FORMAT,
                _ => serde_json::from_str::<Header>(body).map_err(not_a_lock)?.pilotman,
            };
            if format != FORMAT {
                let error = Error::misconfigured(format!("'{key}' is a lock in format {format}, which is unknown"));
                return Err(error.with_advice("update pilotman"));
            }
            record = parsed.map_err(not_a_lock)?;
            record.queue.splice(..0, record.next.take());
        }
        record.holds.extend(foreign.map(Entry::foreign));
        Ok(record)
    }

    /// Returns the text for the write with this nonce.
    pub(crate) fn seal(&mut self, nonce: &str) -> Result<String> {
        self.format = FORMAT;
        self.nonce = nonce.to_owned();
        let mut stored = self.clone();
        stored.holds.retain(|hold| !hold.is_foreign);
        serde_json::to_string(&stored)
            .map_err(|error| Error::new(pilotman_core::ErrorKind::Internal, "can't encode a lock").with_source(error))
    }

    /// Fills in the time of each renewal that the writer of this version couldn't know.
    pub(crate) fn stamp_entries(&mut self, written: Option<Stamp>) {
        for entry in self.entries() {
            entry.renewed = entry.renewed.or(written);
        }
    }

    /// The same for an election and a job. Their age is read from the clock of the answers, which dated their hold.
    pub(crate) fn stamp_published(&mut self, written: Stamp) {
        for published in self.election.iter_mut().chain(&mut self.job) {
            let hold = self.holds.iter().find(|hold| hold.token == published.token);
            published.since.get_or_insert(hold.map_or(written, |hold| written.max(hold.since)));
        }
    }

    pub(crate) fn entries(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.holds.iter_mut().chain(&mut self.queue)
    }

    pub(crate) fn has_foreign_hold(&self) -> bool {
        self.holds.iter().any(|hold| hold.is_foreign)
    }

    /// Returns the hold of this attempt. A foreign program that takes over leaves the entry, but ends the hold.
    pub(crate) fn hold(&mut self, id: &str) -> Option<&mut Entry> {
        let is_taken = self.has_foreign_hold();
        self.holds.iter_mut().find(|hold| hold.id == id && !is_taken)
    }

    /// Removes the entry of this attempt. Returns whether it had one.
    pub(crate) fn remove(&mut self, id: &str) -> bool {
        let count = self.entries().count();
        self.holds.retain(|hold| hold.id != id);
        self.queue.retain(|waiter| waiter.id != id);
        self.entries().count() < count
    }

    /// Issues a token. It follows the store's clock, so that it also rises over a deleted or restored record.
    pub(crate) fn next_token(&mut self, now: Stamp) -> u64 {
        self.token = self.token.saturating_add(1).max(now);
        self.token
    }

    /// Returns the holder of a mutex.
    pub(crate) fn mutex_holder(&self) -> Option<&Entry> {
        self.holds.iter().find(|hold| hold.mode == Mode::Mutex && !hold.is_foreign)
    }

    pub(crate) fn shown<'a>(&'a self, owner_id: &'a str) -> Option<ShownHold<'a>> {
        let hold = self.mutex_holder()?;
        Some(ShownHold { owner: &hold.owner, id: owner_id, lease: hold.lease(), renews: hold.renewal == self.nonce })
    }
}

/// Returns how many bytes a record or an entry takes in the text.
pub(crate) fn encoded_len(value: &impl Serialize) -> usize {
    // `seal` reports what can't be encoded.
    serde_json::to_vec(value).map_or(0, |text| text.len())
}

/// Rounds up, because others must wait at least as long as the holder counts on.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record with every field of 0.1.2. Later releases must keep reading it.
    const FORMAT_1: &str = concat!(
        r#"{"pilotman":1,"name":"nightly","nonce":"c3","token":17,"holds":[{"id":"a1","mode":"mutex","#,
        r#""owner":"pid 1 on web-1","lease_ms":30000,"renewal":"c1","renewed":15,"since":10,"token":17}],"#,
        r#""next":{"id":"a2","mode":"mutex","owner":"pid 2 on web-2","lease_ms":30000,"renewal":"c3","since":16,"#,
        r#""token":0},"election":{"token":17,"revision":1,"value":"web-1","since":11},"#,
        r#""job":{"token":9,"revision":2,"value":"ok"}}"#,
    );

    #[test]
    fn format_1_is_written_back_whole_with_its_first_waiter_in_the_queue() {
        let expected = FORMAT_1.replace(r#""next":{"#, r#""queue":[{"#).replace(r#""token":0}"#, r#""token":0}]"#);
        assert_eq!(LockRecord::parse("key", FORMAT_1, None).unwrap().seal("c3").unwrap(), expected);
    }

    #[test]
    fn other_texts_are_refused() {
        for text in ["42", "{}", r#"{"token":1}"#, "invoice,total", r#"{"pilotman":1,"holds":7}"#] {
            let error = LockRecord::parse("key", text, None).unwrap_err();
            assert!(error.to_string().contains("'key' holds something that is not a lock"), "{text}: {error}");
        }
        let error = LockRecord::parse("key", r#"{"pilotman":2,"holds":7}"#, None).unwrap_err();
        assert!(error.to_string().contains("format 2"), "{error}");
    }

    #[test]
    fn only_the_stores_own_times_shorten_the_wait_for_a_holder() {
        let mut hold = LockRecord::parse("key", FORMAT_1, None).unwrap().holds.remove(0);
        let lasts = |hold: &Entry, age: u64| hold.lasts(15 + age * 1_000_000, Duration::from_secs(1)).as_millis();
        assert_eq!([0, 4, 14, 35].map(|age| lasts(&hold, age)), [30_302, 30_302, 20_302, 0]);
        hold.renewed = None;
        assert_eq!(lasts(&hold, 3600), 30_302);
    }
}
