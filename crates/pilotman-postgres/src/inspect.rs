//! Finds holders and waiters in `pg_locks` and `pg_stat_activity`.

pub(crate) mod batch;
pub(crate) mod force_release;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use pilotman_core::backend::{Holder, Inspection, printable};
use pilotman_core::{Name, NameRule, Primitive, Result, Target};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use crate::connect::MAX_APPLICATION_NAME;
use crate::connect::client_name::{self, Client};
use crate::failure;
use crate::key::{PERMIT_KEYS, PostgresKey, THIS_DATABASE};
use crate::options::Postgres;
use crate::session::PostgresSession;
use crate::statements;
use crate::waiting::WaitQueue;

/// The columns of a lock `l` and its session `a`. Values that the server hides from this role are null. Only a lock in
/// a transaction has a known start time. The next column is the session's number of advisory locks, or null.
const COLUMNS: &str = "l.pid, l.mode, l.granted, a.application_name, \
                       coalesce(pg_catalog.host(a.client_addr), \
                       case when a.client_port=-1 then 'the server''s host' end), \
                       case when a.state='idle in transaction' then floor(extract(epoch from a.xact_start))::int8 end";
/// Joins a lock with its session.
const SESSION_JOIN: &str = "left join pg_catalog.pg_stat_activity a on a.pid=l.pid";
/// Precedes each query that joins many rows. Without it, the planner expects a single row and chooses a nested loop, which
/// reads the joined view again for each row.
const AVOID_NESTED_LOOPS: &str = "set local enable_nestloop=off;";
/// The `kind` of rows that represent a waiter. Such a row can be granted, because waiters hold helper locks that keep
/// them in order.
const WAITER: &str = "waiter";

/// The mutex, reader-writer lock or semaphore of a name: its kind, its range of keys, and the key at which waiters
/// queue.
#[derive(Clone, Copy)]
pub(crate) struct Lock {
    kind: &'static str,
    first_key: PostgresKey,
    key_count: u32,
    queue_key: PostgresKey,
}

impl Lock {
    fn with_single_key(kind: &'static str, key: PostgresKey) -> Self {
        Self { kind, first_key: key, key_count: 1, queue_key: key }
    }

    fn is_semaphore(&self) -> bool {
        self.queue_key != self.first_key
    }

    /// Returns the condition for the rows of its holders.
    fn holder_condition(&self) -> String {
        // An attempt briefly locks some permits in shared mode, to check whether they are free. Those rows are not
        // holders.
        let mode = if self.is_semaphore() { " and mode='ExclusiveLock'" } else { "" };
        format!("{}{mode}", self.first_key.pg_locks_condition(self.key_count))
    }
}

/// Returns all locks that have the target's name: the mutex, the reader-writer lock and the semaphore.
pub(crate) fn locks(target: &Target, key: impl Fn(&Target) -> Result<PostgresKey>) -> Result<Vec<Lock>> {
    let permits =
        |gate: PostgresKey| Lock { kind: "permit", first_key: gate.permit(0), key_count: PERMIT_KEYS, queue_key: gate };
    if target.name.is_physical() {
        let key = key(target)?;
        return Ok(vec![match target.primitive {
            Primitive::Mutex => Lock::with_single_key("mutex", key),
            Primitive::Permit(_) => permits(key),
            _ => Lock::with_single_key("rw", key),
        }]);
    }
    let key_of = |primitive| key(&Target { name: target.name.clone(), primitive });
    let mutex = key_of(Primitive::Mutex)?;
    let shares_key_with_rw = key_of(Primitive::Read).is_ok_and(|rw| rw == mutex);
    let is_rw = matches!(target.primitive, Primitive::Read | Primitive::Write);
    // If the mutex and the reader-writer lock are one lock, report the requested kind.
    let mut locks = vec![Lock::with_single_key(if shares_key_with_rw && is_rw { "rw" } else { "mutex" }, mutex)];
    // `names=exact` supports only mutexes.
    if let (Ok(rw), Ok(gate)) = (key_of(Primitive::Read), key_of(Primitive::Permit(NonZeroU32::MIN))) {
        if !shares_key_with_rw {
            locks.push(Lock::with_single_key("rw", rw));
        }
        locks.push(permits(gate));
    }
    Ok(locks)
}

/// Returns the lock of this primitive.
pub(crate) fn find_by_primitive(locks: Vec<Lock>, primitive: Primitive) -> Option<Lock> {
    let kind = match primitive {
        Primitive::Mutex => "mutex",
        Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => "rw",
        Primitive::Permit(_) => "permit",
    };
    locks.into_iter().find(|lock| lock.kind == kind)
}

/// Returns whether `shown`, a session's `application_name`, is our `application`, ignoring any labels. The server
/// replaces non-ASCII bytes with question marks, or with escapes from version 16 on.
fn matches_application(application: &str, shown: &str) -> bool {
    [false, true].into_iter().any(|has_escapes| {
        let show = |byte| match byte {
            b' '..=b'~' => char::from(byte).to_string(),
            _ if has_escapes => format!("\\x{byte:02x}"),
            _ => "?".to_owned(),
        };
        let mut ours: String = application.bytes().map(show).collect();
        ours.truncate(MAX_APPLICATION_NAME);
        shown.strip_prefix(&ours).is_some_and(|labels| labels.is_empty() || labels.starts_with(' '))
    })
}

/// A row of `pg_locks`.
#[derive(Clone)]
pub(crate) struct LockRow {
    /// The kind of its [`Lock`], or [`WAITER`]. It is empty in [`list`], which knows only the keys.
    kind: &'static str,
    process: Option<i32>,
    shared: bool,
    granted: bool,
    owner: String,
    /// The client's pid and host, if its session shows them.
    client: Option<(u32, String)>,
    /// The name of a lock that the session was opened for, which may be another one.
    lock_name: Option<String>,
    since: Option<SystemTime>,
    /// The number of advisory locks that its session holds.
    locks_in_session: u64,
}

impl LockRow {
    fn read(kind: &'static str, row: &SimpleQueryRow, application: &str) -> Self {
        let column = |index: usize| row.try_get(index).ok().flatten();
        // A prepared transaction has no process.
        let process: Option<i32> = column(0).and_then(|text| text.parse().ok());
        let name = column(3).unwrap_or_default();
        // Make clear that this pid is a server process and not the holder's program: killing it can restart the whole
        // server.
        let mut owner = process.map_or_else(
            || "a prepared transaction".to_owned(),
            |process| format!("pid {process} of the database server"),
        );
        let client = Client::parse(name);
        match &client {
            Some(Client { process: Some((pid, host)), labels, .. }) => {
                owner = printable(&format!("pid {pid} on {host}{labels}"), 100) + ", " + &owner;
            }
            Some(Client { labels, .. }) => owner += &printable(&format!(", {}{labels}", client_name::DEFAULT), 100),
            None if name.is_empty() => {}
            None => owner += &format!(", {}", printable(name, 100)),
        }
        let client = client.unwrap_or_default();
        if let Some(host) = column(4) {
            owner += &format!(", from {host}");
        }
        if !matches_application(application, name) {
            // The server knows only the key, which other programs might use for something else.
            owner += ", perhaps for another lock with this number";
        }
        // The server doesn't show the scope of a lock. In this backend's sessions, an open transaction belongs to a
        // single hold, so the transaction's start is the hold's start.
        let since = column(5).filter(|_| matches_application(application, name)).and_then(|text| text.parse().ok());
        Self {
            kind,
            process,
            shared: column(1) == Some("ShareLock"),
            granted: column(2) == Some("t"),
            owner,
            client: client.process.map(|(pid, host)| (pid, host.to_owned())),
            lock_name: client.lock.map(str::to_owned),
            since: since.map(|since| SystemTime::UNIX_EPOCH + Duration::from_secs(since)),
            locks_in_session: column(6).and_then(|text| text.parse().ok()).unwrap_or(0),
        }
    }

    fn is_holder(&self) -> bool {
        self.granted && self.kind != WAITER
    }

    fn holder(&self) -> Holder {
        let mut holder = Holder::default();
        holder.owner.clone_from(&self.owner);
        holder.primitive = match (self.kind, self.shared) {
            ("", _) => None,
            ("rw", true) => Some("read"),
            ("rw", false) => Some("write"),
            (kind, _) => Some(kind),
        };
        holder.since = self.since;
        (holder.pid, holder.host) = self.client.clone().unzip();
        holder
    }
}

/// Groups rows by their keys, which follow the columns of a [`LockRow`].
fn rows_by_key(messages: &[SimpleQueryMessage], application: &str) -> BTreeMap<PostgresKey, Vec<LockRow>> {
    let mut locks: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for row in statements::rows(messages) {
        locks.entry(key_at(row, 7)).or_default().push(LockRow::read("", row, application));
    }
    locks
}

/// Counts the waiting sessions. One session may have several rows.
fn count_waiters<'a>(found: impl Iterator<Item = &'a LockRow>) -> usize {
    found.filter(|found| !found.is_holder()).map(|found| found.process).collect::<BTreeSet<_>>().len()
}

/// Summarizes the `pg_locks` rows of a lock name as holders and waiters.
pub(crate) fn inspection(target: &Target, physical: String, found: &[LockRow]) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical = physical;
    inspection.holders = found.iter().filter(|found| found.is_holder()).map(LockRow::holder).collect();
    inspection.waiters = Some(count_waiters(found.iter()));
    inspection
}

/// Reads a key from the columns `classid`, `objid` and `objsubid` of `pg_locks`, which start at `index`.
pub(crate) fn key_at(row: &SimpleQueryRow, index: usize) -> PostgresKey {
    let number = |offset: usize| row.try_get(index + offset).ok().flatten().and_then(|text| text.parse::<u64>().ok());
    let high = number(0).unwrap_or(0);
    let low = number(1).unwrap_or(0);
    match number(2) {
        Some(2) => PostgresKey::Pair((high as u32).cast_signed(), (low as u32).cast_signed()),
        _ => PostgresKey::Big((high << 32 | low).cast_signed()),
    }
}

/// Returns whether any session holds this key.
pub(crate) async fn is_granted(session: &mut PostgresSession, key: PostgresKey) -> Result<bool> {
    let condition = key.pg_locks_condition(1);
    let sql = format!("select 1 from pg_catalog.pg_locks where {condition} and granted limit 1");
    let messages = session.query(&sql).await.map_err(failure::statement_error)?;
    Ok(messages.iter().any(|message| matches!(message, SimpleQueryMessage::Row(_))))
}

/// Returns all advisory locks of the database.
pub(crate) async fn list(session: &mut PostgresSession) -> Result<Vec<Inspection>> {
    let sql = format!(
        "{AVOID_NESTED_LOOPS}select {COLUMNS}, null, l.classid::int8, l.objid::int8, l.objsubid \
         from (select * from pg_catalog.pg_locks where {THIS_DATABASE}) l {SESSION_JOIN}"
    );
    let messages = session.query(&sql).await.map_err(failure::statement_error)?;
    let mut locks = rows_by_key(&messages, &session.connector.postgres.application_name);
    // Hide the helper locks that keep tokens and long waits in order.
    locks.remove(&session.sequence_lock());
    let queues: Vec<_> = locks.keys().map(|key| (*key, WaitQueue::of(*key))).collect();
    for (key, queue) in queues {
        let places: Vec<_> = locks.range(queue.place_keys()).map(|(place, _)| *place).collect();
        for helper in places.iter().chain([&queue.writers]) {
            locks.remove(helper);
        }
        if let Some(waiter_rows) = locks.remove(&queue.mark)
            && let Some(found) = locks.get_mut(&key)
        {
            found.extend(waiter_rows.into_iter().map(|found| LockRow { kind: WAITER, ..found }));
        }
    }
    let postgres = &session.connector.postgres;
    let to_inspection = |(key, found): (PostgresKey, Vec<LockRow>)| {
        let mut inspection = Inspection::default();
        let whole_name = key.short_name().filter(|_| postgres.names == NameRule::DotNet).or_else(|| {
            found.iter().filter_map(|found| found.lock_name.clone()).find(|name| has_key(postgres, name, key))
        });
        let name = whole_name.as_deref().and_then(|name| name.strip_prefix(&postgres.prefix));
        inspection.name = name.filter(|name| !name.is_empty()).map(str::to_owned);
        inspection.physical = key.decimal();
        inspection.holders = found.iter().filter(|found| found.is_holder()).map(LockRow::holder).collect();
        inspection.waiters = Some(count_waiters(found.iter()));
        inspection
    };
    Ok(locks.into_iter().map(to_inspection).collect())
}

/// Returns whether `key` belongs to the mutex, the reader-writer lock or the semaphore `name`.
fn has_key(postgres: &Postgres, name: &str, key: PostgresKey) -> bool {
    let Ok(name) = Name::new(name) else { return false };
    let key_of = |primitive| {
        PostgresKey::for_target(&Target { name: name.clone(), primitive }, postgres.names == NameRule::Strict)
    };
    let gate = key_of(Primitive::Permit(NonZeroU32::MIN));
    key == key_of(Primitive::Mutex)
        || key == key_of(Primitive::Read) && !postgres.dotnet_rw
        || (gate.permit(0)..=gate.permit(PERMIT_KEYS - 1)).contains(&key)
}

/// Checks that the session runs statements.
pub(crate) async fn check(session: &mut PostgresSession) -> Result<()> {
    session.query("select 1").await.map(drop).map_err(failure::statement_error)
}
