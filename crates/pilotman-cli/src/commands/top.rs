//! `pilotman top`: shows locks and their holders, live.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pilotman::backend::{Holder, Inspection};
use pilotman::blocking::Locks;
use pilotman::unstable::LocksExt;
use pilotman::{Error, ErrorKind, Primitive};
use serde_json::{Value, json};

use crate::args::{Kind, Top};
use crate::backend::Backend;
use crate::backend::queries::{self, Listing};
use crate::exit::{Code, Ending, Failure};
use crate::output::records::Records;
use crate::output::{say, table, try_print};
use crate::text::millis;

mod history;

#[cfg(feature = "top")]
mod draw;
#[cfg(feature = "top")]
mod live;
#[cfg(feature = "top")]
mod screen;
#[cfg(feature = "top")]
mod shorten;

use history::{LockHistory, Order};

/// Faster polling would load the server for little gain.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(100);

/// How many listed locks get their records read. Each costs up to three requests for every refresh.
const MAX_LISTED_RECORDS: usize = 100;

pub(crate) fn top(args: &Top, backend: Option<String>) -> Result<Ending, Failure> {
    let is_live = !args.once && !args.json;
    if args.interval < SHORTEST_INTERVAL {
        return Err(Failure::usage("--interval must be at least 100ms"));
    }
    if is_live {
        if cfg!(not(feature = "top")) {
            let install = crate::backend::install_command();
            let message = format!("this build has no live view; `{install}` adds it, or use --once or --json");
            return Err(Failure::new(Code::Misconfigured, message));
        }
        if !std::io::stdout().is_terminal() {
            return Err(Failure::usage("standard output is not a terminal; use --once or --json"));
        }
    }
    #[cfg(feature = "top")]
    let signals = is_live.then(screen::Signals::take).transpose()?;
    let backend = Backend::choose_and_warn(backend)?;
    let locks = backend.connect()?.with_name_mode(args.kind);
    let query = Query { names: args.names.clone(), kind: args.kind, shows_free: args.all };
    query.check(&locks)?;
    #[cfg(feature = "top")]
    if let Some(signals) = signals {
        return live::watch(args, &backend.server(), &locks, query, &signals);
    }
    if args.json {
        print_json_snapshots(args, &locks, &query)
    } else {
        let mut history = LockHistory::default();
        history.add_snapshot(query.fetch(&locks, || {})?, Instant::now());
        let shown = history.rows(Order::Waiting, args.all || query.has_names());
        let rows: Vec<_> = shown.iter().map(|lock| (&lock.inspection, lock.record_lines())).collect();
        if !rows.is_empty() {
            table::print_locks(
                rows.iter().map(|(lock, lines)| (*lock, &lines[..])),
                table::Names::Logical,
                crate::output::holder::describe,
            )?;
        }
        let free = shown.iter().filter(|lock| query.has_names() && !lock.is_held());
        let hint = |name| queries::physical_name_hint(&locks, name, args.kind);
        for hint in free.filter_map(|lock| hint(lock.inspection.name.as_deref()?)) {
            say(&hint);
        }
        Ok(Ending::Success)
    }
}

/// The query that each refresh repeats.
#[derive(Debug, Clone)]
struct Query {
    /// The locks to show. If this is empty, the query lists all locks.
    names: Vec<String>,
    kind: Kind,
    /// Whether a listing includes free locks. A store can have millions of them.
    shows_free: bool,
}

/// The answer to a query.
#[derive(Debug)]
struct Snapshot {
    locks: Vec<Inspection>,
    /// The records that were read, by physical name.
    records: BTreeMap<String, Records>,
}

impl Query {
    fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    /// Returns a usage error if the query has no names, but its options or the backend require them.
    fn check(&self, locks: &Locks) -> Result<(), Failure> {
        let kind = locks.backend_kind();
        if !self.has_names() && (self.kind.physical || self.kind.primitive() != Primitive::Mutex) {
            let message = "-s, -x, --permits and --physical require a name: pilotman top [OPTIONS] NAME...";
            return Err(Failure::usage(message));
        }
        if !self.has_names() && !locks.as_async().may_list() {
            return Err(Failure::usage(format!(
                "the {kind} backend can't list its locks; name them: pilotman top NAME..."
            )));
        }
        Ok(())
    }

    /// Calls `on_answer` after each of the query's many requests.
    fn fetch(&self, locks: &Locks, on_answer: impl Fn()) -> Result<Snapshot, Error> {
        let found = self.inspect(locks, &on_answer)?;
        let mutexes: Vec<(&str, &Inspection)> = if !self.has_names() {
            let is_mutex = |holder: &Holder| holder.primitive.is_none_or(|primitive| primitive == "mutex");
            let held = found.iter().filter(|lock| lock.holders.iter().any(is_mutex));
            let free = found.iter().filter(|lock| self.shows_free && lock.holders.is_empty());
            let named = held.chain(free).filter_map(|lock| Some((lock.name.as_deref()?, lock)));
            named.take(MAX_LISTED_RECORDS).collect()
        } else if self.kind.primitive() != Primitive::Mutex {
            Vec::new()
        } else {
            self.names.iter().map(String::as_str).zip(&found).collect()
        };
        let mut records = BTreeMap::new();
        for (name, lock) in mutexes {
            let read = Records::read(locks, name, lock);
            // Each further request could take a whole timeout.
            let is_outage = read.error.as_ref().is_some_and(Error::is_retryable);
            records.insert(lock.physical.clone(), read);
            if is_outage {
                break;
            }
            on_answer();
        }
        Ok(Snapshot { locks: found, records })
    }

    fn inspect(&self, locks: &Locks, on_answer: impl Fn()) -> Result<Vec<Inspection>, Error> {
        if !self.has_names() {
            return queries::list(locks, if self.shows_free { Listing::All } else { Listing::InUse }, on_answer);
        }
        let inspect = |name: &String| {
            let mut inspection = locks.inspect(name, self.kind.primitive())?;
            on_answer();
            if !self.kind.physical {
                inspection.name.get_or_insert_with(|| name.clone());
            }
            Ok(inspection)
        };
        self.names.iter().map(inspect).collect()
    }
}

/// Returns whether retrying is pointless.
fn is_permanent(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Misconfigured | ErrorKind::Unsupported | ErrorKind::InvalidName)
}

/// Prints each snapshot as JSON, until the reader closes standard output.
fn print_json_snapshots(args: &Top, locks: &Locks, query: &Query) -> Result<Ending, Failure> {
    let mut history = LockHistory::default();
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut line = json!({ "time_unix": now.as_millis() as f64 / 1_000.0, "backend": locks.backend_kind() });
        match query.fetch(locks, || {}) {
            Ok(snapshot) => {
                history.add_snapshot(snapshot, Instant::now());
                let rows = history.rows(Order::Waiting, args.all || query.has_names());
                line["locks"] = rows.into_iter().map(|lock| lock_json(lock, &history)).collect();
            }
            Err(error) if args.once || (history.last_answer().is_none() && is_permanent(&error)) => {
                return Err(error.into());
            }
            Err(error) => {
                line["error"] = error.to_string().into();
                line["silent_ms"] = history.last_answer().map(|last_answer| millis(last_answer.elapsed())).into();
            }
        }
        if !try_print(&format!("{line}\n"))? || args.once {
            return Ok(Ending::Success);
        }
        thread::sleep(args.interval);
    }
}

fn lock_json(lock: &history::Lock, history: &LockHistory) -> Value {
    let mut json = table::json(&lock.inspection);
    json["hand_offs_per_s"] = history.hand_offs_per_second(lock).into();
    json["losses"] = lock.losses.into();
    if let Some(records) = &lock.records {
        records.add_to(&mut json);
    }
    json
}

#[cfg(all(test, feature = "file", unix))]
mod tests {
    use super::*;

    #[test]
    fn listing_keeps_free_locks_only_if_they_are_shown() {
        let directory = tempfile::tempdir().unwrap();
        let locks = Locks::connect(&format!("file://{}/locks", directory.path().display())).unwrap();
        locks.mutex("free").acquire().unwrap().finish().unwrap();
        let _guard = locks.mutex("held").acquire().unwrap();
        let count = |shows_free| {
            let query = Query { names: Vec::new(), kind: Kind::default(), shows_free };
            query.fetch(&locks, || {}).unwrap().locks.len()
        };
        assert_eq!([count(false), count(true)], [1, 2]);
    }
}
