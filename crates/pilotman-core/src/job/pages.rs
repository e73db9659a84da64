//! Remembers the ticks that the user has named, once they have left their job's record.
//!
//! A *page* is an ordinary record of at most 2 KB, so every backend can store it:
//!
//! ```text
//! withdrawn ticks  0  succeeded another process  page=1 full=1 s:86400:b f:172800:a x5 @acme retired=1
//! ```
//!
//! The pages of a job form a tree. The *path* of a tick leads through the pages that are named by the first 0, 1, 2, …
//! digits of its hash, and ends at the first that was never full. A tick goes into the first of them that has room.
//! Only the holder of the job's lock writes pages, with its token as their version.

use std::cmp::Reverse;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::history::{History, MAX_TICK_BYTES, earlier_field, schema_field};
use super::run::TICK_LIFETIME;
use super::{Job, LastRun};
use crate::backend::{NewRecord, Record, RecordKind, RecordVersion};
use crate::records::Records;
use crate::{Name, Result};

/// A page may be the only way to a later one, which gets entries for as long as this page's entries fill it. Those
/// later entries then need their own lifetime.
pub(super) const PAGE_LIFETIME: Duration = TICK_LIFETIME.saturating_mul(2);

const NAME_PREFIX: &str = "pilotman-ticks-";
/// How many digits of the hash of the job's name follow that prefix.
const JOB_DIGITS: usize = 32;
/// With this beginning and end, a page reads as a retired job, which every release leaves out of its list of jobs.
const HEAD: &str = "withdrawn ticks  0  succeeded another process  page=1 ";
const TAIL: &str = "retired=1";
const FULL: &str = "full=1 ";

/// The bytes that a page has for entries.
const ROOM: usize = NewRecord::MAX_BYTES - HEAD.len() - FULL.len() - TAIL.len();
/// PostgreSQL's longest name, with the `@` and the space. A longer word is left out.
const MAX_SCHEMA_BYTES: usize = 63 + 2;
const MAX_ENTRY_BYTES: usize = "s:8640000000: x4294967295 ".len() + MAX_TICK_BYTES + MAX_SCHEMA_BYTES;

/// Returns whether this is the name of a page. It may have a backend's prefix or suffix.
pub(crate) fn is_page_name(name: &str) -> bool {
    let parts = name.rsplit_once(NAME_PREFIX).and_then(|(_, rest)| rest.split_at_checked(JOB_DIGITS));
    parts.is_some_and(|(job, path)| job.bytes().all(|byte| byte.is_ascii_hexdigit()) && path.starts_with("-0"))
}

/// Returns whether this is the text of a page.
pub(super) fn is_page(text: &str) -> bool {
    text.starts_with(HEAD)
}

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

fn page_name(job: &Name, path: &str) -> Result<Name> {
    // The same text can be the physical name of one lock, and the ordinary name of another. No name has a NUL.
    let job = if job.is_physical() { hash(&format!("\0{job}")) } else { hash(job.as_str()) };
    Name::new(format!("{NAME_PREFIX}{}-0{path}", &job[..JOB_DIGITS]))
}

fn entry_text(run: &LastRun) -> String {
    let schema = run.schema.as_deref().map(schema_field).filter(|word| word.len() <= MAX_SCHEMA_BYTES);
    earlier_field(run.tick.as_deref().unwrap_or_default(), run) + schema.as_deref().unwrap_or_default()
}

/// Returns the most bytes that an entry will ever have. Its offset grows with each write of the page.
fn entry_bytes(run: &LastRun) -> usize {
    entry_text(&LastRun { ago: TICK_LIFETIME, ..run.clone() }).len()
}

/// A run or a page that is dated in the future has no known age. It counts from now, because it must not expire early.
pub(super) fn known_age(age: Duration) -> Duration {
    if age == Duration::MAX { Duration::ZERO } else { age }
}

/// The content of a page. One that doesn't exist is empty.
#[derive(Debug, Default)]
struct Page {
    version: Option<RecordVersion>,
    age: Duration,
    /// The entries that have not expired.
    runs: Vec<LastRun>,
    /// Whether a tick may ever have passed this page for lack of room. Expiry makes room again, but leaves this set.
    has_been_full: bool,
}

impl Page {
    fn of(record: Option<Record>) -> Self {
        let Some(record) = record else { return Self::default() };
        let age = known_age(record.age);
        let has_been_full = record.value.strip_prefix(HEAD).is_some_and(|words| words.starts_with(FULL));
        let mut runs = History::of_text(&record.value, age).earlier;
        runs.retain(|run| run.ago < TICK_LIFETIME);
        Self { version: Some(record.version), age, runs, has_been_full }
    }

    /// Returns the bytes that the entries need, once `run` has replaced that of its tick.
    fn bytes_with(&self, run: &LastRun) -> usize {
        self.runs.iter().filter(|other| other.tick != run.tick).chain([run]).map(entry_bytes).sum()
    }

    /// Returns this page with `run`, as the holder with `token` writes it.
    fn record_with(mut self, run: &LastRun, token: u64) -> NewRecord {
        let is_full = self.has_been_full || self.bytes_with(run) + MAX_ENTRY_BYTES > ROOM;
        self.runs.retain(|other| other.tick != run.tick);
        self.runs.push(run.clone());

        // A second write with the same token keeps the page's age, from which the offsets count.
        let (revision, age) = match self.version.filter(|version| version.token == token) {
            Some(own) => (own.revision.saturating_add(1), self.age),
            None => (0, Duration::ZERO),
        };
        let entry = |run: LastRun| entry_text(&LastRun { ago: run.ago.saturating_sub(age), ..run });
        let entries: String = self.runs.into_iter().map(entry).collect();
        let value = format!("{HEAD}{}{entries}{TAIL}", if is_full { FULL } else { "" });
        NewRecord { version: RecordVersion { token, revision }, value, keep: Some(PAGE_LIFETIME) }
    }
}

/// Reads the pages on the path of `tick`. `job` is the job's own record. The last page has room for any entry.
async fn read_path(job: &Records, tick: &str) -> Result<Vec<(Records, Page)>> {
    let digits = hash(tick);
    let mut path = Vec::new();
    for depth in 0..=digits.len() {
        let records = job.with_name(page_name(&job.key.name, &digits[..depth])?);
        let page = Page::of(records.read().await?);
        let is_last = !page.has_been_full;
        path.push((records, page));
        if is_last {
            break;
        }
    }
    Ok(path)
}

/// Writes `run` into a page. If a later holder has written that page, returns its name instead.
pub(super) async fn store(job: &Records, run: &LastRun, token: u64) -> Result<Result<(), Name>> {
    let run = LastRun { ago: known_age(run.ago), ..run.clone() };
    if run.ago >= TICK_LIFETIME {
        return Ok(Ok(()));
    }
    let mut path = read_path(job, run.tick.as_deref().unwrap_or_default()).await?;
    let with_room = path.iter().position(|(_, page)| page.bytes_with(&run) <= ROOM);
    let (records, page) = path.swap_remove(with_room.unwrap_or(path.len() - 1));
    let is_written = records.write(page.record_with(&run, token)).await?;
    Ok(if is_written { Ok(()) } else { Err(records.key.name.clone()) })
}

impl Job {
    /// Adds the run of this job's tick to `history`, if only a page has it.
    ///
    /// A tick enters its page before it leaves the record. So the record must be read first, and no lock is needed.
    pub(super) async fn add_paged_run(&self, history: &mut History, is_holder: bool) -> Result<()> {
        let Some(tick) = self.tick.as_deref().filter(|tick| history.may_have_paged(tick, self.has_named_tick())) else {
            return Ok(());
        };
        let records = Records::new(&self.mutex, RecordKind::Job)?;
        let records = if is_holder { records.of_holder() } else { records };
        // Boxed, so that the futures of jobs stay small.
        let path = Box::pin(read_path(&records, tick)).await?;
        let entries = path.into_iter().flat_map(|(_, page)| page.runs).filter(|run| run.tick == self.tick);
        // A repeated tick can be in two pages. Their offsets drift apart, so the count of attempts shows the newer.
        let newest = entries.max_by_key(|run| (run.attempts, Reverse(run.ago)));
        history.earlier.extend(newest.map(|run| LastRun { is_named: true, ..run }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobState;

    /// The offsets begin with one digit and end with ten. Attempts and schemas make entries longer too.
    #[test]
    fn page_fits_at_any_age_and_takes_any_entry_until_it_is_full() {
        for tick_bytes in [3, 10, 40, MAX_TICK_BYTES] {
            let run = |tick: &str| LastRun::new(JobState::Failed, "", Duration::ZERO, Some(tick));
            let longest =
                LastRun { attempts: u32::MAX, schema: Some("s".repeat(63).into()), ..run(&"x".repeat(MAX_TICK_BYTES)) };
            let read = |record: &NewRecord, age| {
                Page::of(Some(Record { version: record.version, value: record.value.clone(), age, server_time: None }))
            };

            let mut page = Page::default();
            let mut token = 0;
            while !page.has_been_full {
                assert!(page.bytes_with(&longest) <= ROOM);
                token += 1;
                let record = page.record_with(&run(&format!("{token:0tick_bytes$}")), token);
                page = read(&record, Duration::ZERO);

                let old = read(&record, TICK_LIFETIME - Duration::from_secs(1));
                assert_eq!(old.runs.len() as u64, token);
                if !old.has_been_full {
                    assert!(old.record_with(&longest, u64::MAX).value.len() <= NewRecord::MAX_BYTES);
                }
            }
        }
    }

    #[test]
    fn only_the_names_of_pages_are_taken_for_such() {
        let name = page_name(&Name::new("backup").unwrap(), "a7").unwrap();
        assert!(is_page_name(name.as_str()) && is_page_name(&format!("app:{name}.json")));
        assert!(!is_page_name("pilotman-ticks-backup-0") && !is_page_name(&format!("{NAME_PREFIX}{}", "é".repeat(40))));
    }
}
