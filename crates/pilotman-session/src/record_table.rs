//! Keeps the records of elections and jobs in a table, which the first write creates.
//!
//! A database implements [`RecordTable`] for its session, and invokes [`delegate_records!`](crate::delegate_records)
//! for its backend. The table has the columns `id`, `name`, `token`, `revision`, `since` and `value`.

use std::future::Future;
use std::time::Duration;

use pilotman_core::backend::{
    BackendError, BoxFuture, Budget, Effect, Leftover, ListedJob, NewRecord, Record, RecordKey, RecordKind,
    RecordVersion, next_pause,
};
use pilotman_core::unstable::is_job_record_needed;
use pilotman_core::{Error, ErrorKind, Name, Primitive, Result, Target};

pub use crate::row_lock::blocked_error;
use crate::row_lock::is_blocked;
use crate::{Driver, Request, Session, Sessions, VisitKind, listed_job, record_id};

/// The key of a lock in a driver's sessions.
type LockKey<D> = <<<D as Driver>::Session as Session>::Request as Request>::Key;

/// Every job's id begins with this.
const JOBS: &str = "job:";
/// Sorts before every id. It isn't empty, because Oracle treats an empty text as null.
const BEFORE_ALL: &str = "a";
/// How often a write is repeated after a conflict. Once is enough, unless the row is pruned at the same time.
const MAX_CONFLICTS: usize = 3;
/// How long a statement may wait for a locked row. Other records queue behind it meanwhile.
pub const ROW_LOCK_MILLIS: u128 = 10;
/// The shortest pause before a blocked record tries again. Another client's write locks the row only for its commit.
const MIN_BLOCKED_PAUSE: Duration = Duration::from_millis(25);
/// The longest such pause. Each try takes a turn, and may add a line to the server's log.
const MAX_BLOCKED_PAUSE: Duration = Duration::from_millis(500);

/// The statements of one database.
///
/// `is_checked` says whether [`Session::check_idle`] or a ping has just passed. If not, the statement must make any
/// checks that it needs, and the session may hold the record's lock. Every change must be committed.
///
/// A statement on one record waits at most [`ROW_LOCK_MILLIS`] for its row, and then fails with [`blocked_error`].
pub trait RecordTable: Session {
    /// The number of rows in one page, which must be read and pruned within a heartbeat.
    const PAGE_ROWS: usize;

    /// The most ids for [`Self::select_each`].
    const READS_AT_ONCE: usize = 1;

    /// Returns the prefix of lock names. Applications with separate locks also have separate records.
    fn prefix(&self) -> &str;

    /// Returns the selected rows, and none if the table doesn't exist.
    fn select(&mut self, selection: Selection<'_>, is_checked: bool) -> impl Future<Output = Result<Vec<Row>>> + Send;

    /// Returns the rows with these distinct ids, in any order. Override it with [`Self::READS_AT_ONCE`] if one statement
    /// can read them, and no locked row can hold that statement up.
    fn select_each(&mut self, ids: &[String], is_checked: bool) -> impl Future<Output = Result<Vec<Row>>> + Send {
        async move {
            let mut rows = Vec::new();
            for id in ids {
                rows.extend(self.select(Selection::Id(id), is_checked).await?);
            }
            Ok(rows)
        }
    }

    /// Atomically stores a record, unless the row has a later version. `since` becomes the server's time, unless the
    /// token is unchanged. `name` includes the prefix, and may be shortened or cleaned to fit its column.
    fn upsert(
        &mut self,
        id: &str,
        name: &str,
        record: &NewRecord,
        is_checked: bool,
    ) -> impl Future<Output = Result<Upserted>> + Send;

    /// Creates the table. Also succeeds if another client has just created it.
    fn create_table(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Returns whether the mutex of each record is free. A row doesn't say how its writer mapped the name, so this
    /// checks every rule. `records` isn't empty.
    fn are_free(&mut self, records: &[OldRecord]) -> impl Future<Output = Result<Vec<bool>>> + Send;

    /// Deletes the rows that still have these versions, and returns their ids. `records` isn't empty.
    fn delete(&mut self, records: &[OldRecord]) -> impl Future<Output = Result<Vec<String>>> + Send;
}

/// The rows that [`RecordTable::select`] returns.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'a> {
    /// The row with this id, which consists of letters, digits and a colon.
    Id(&'a str),
    /// The first [`RecordTable::PAGE_ROWS`] rows with greater ids, in the order of their ids. The text may come from
    /// the table.
    After(&'a str),
}

/// The result of [`RecordTable::upsert`]. The errors are reported if the write keeps failing.
#[derive(Debug)]
pub enum Upserted {
    /// Whether the record was written. If not, the row has a later version.
    Done(bool),
    /// The table doesn't exist.
    NoTable(Error),
    /// Nothing was written because of a concurrent write, such as an insert of the same id.
    Conflict(Error),
}

/// A row of the table. A column is `None` if it is null or invalid.
#[derive(Debug)]
pub struct Row {
    /// The record's [id](record_id).
    pub id: String,
    /// The name with its prefix, as far as it was stored.
    pub name: String,
    /// `token`, `revision`, `since`, and the server's time. The times are microseconds since 1970.
    pub numbers: [Option<u64>; 4],
    /// The record's text.
    pub value: Option<String>,
}

/// A record that is old enough to be pruned.
#[derive(Debug)]
pub struct OldRecord {
    /// Its id, which consists of letters, digits and a colon.
    pub id: String,
    /// The whole name of its mutex, with the prefix. The writer may have used it as a physical name.
    pub name: Name,
    /// Its version.
    pub version: RecordVersion,
    age: Duration,
}

impl Row {
    fn version(&self) -> Option<RecordVersion> {
        Some(RecordVersion { token: self.numbers[0]?, revision: self.numbers[1]?.try_into().ok()? })
    }

    fn record(&self) -> Result<Record> {
        let time = |index: usize| self.numbers[index].map(Duration::from_micros);
        let record = || Some(Record::on_server(self.version()?, self.value.clone()?, time(2)?, time(3)?));
        record().ok_or_else(|| {
            Error::new(ErrorKind::Internal, "the server returned an invalid record").with_effect(Effect::None)
        })
    }

    /// Returns `None` also if the name was shortened or cleaned. The row's lock is then unknown, and may be held.
    fn if_older(self, limit: Duration) -> Option<OldRecord> {
        let name = Name::new(self.name.as_str()).ok()?;
        let version = self.version()?;
        let age = Duration::from_micros(self.numbers[3]?.checked_sub(self.numbers[2]?)?);
        let has_id = |kind| record_id(&RecordKey { name: name.clone(), kind }) == self.id;
        let is_needed = self.value.as_ref().is_some_and(|value| is_job_record_needed(value, age));
        let is_prunable = age >= limit && !is_needed && [RecordKind::Job, RecordKind::Election].into_iter().any(has_id);
        is_prunable.then_some(OldRecord { id: self.id, name, version, age })
    }
}

/// Returns the row of a record, if there is one.
///
/// # Errors
///
/// `Misconfigured` if there are several: a table without a key gets another row with each write.
pub fn only_row<T>(rows: &[T]) -> Result<Option<&T>> {
    if rows.len() > 1 {
        return Err(Error::misconfigured("the record table needs a unique key on id")
            .with_advice("delete duplicate rows, and add the key"));
    }
    Ok(rows.first())
}

fn with_prefix(session: &impl RecordTable, key: RecordKey) -> Result<RecordKey> {
    if key.name.is_physical() || session.prefix().is_empty() {
        return Ok(key);
    }
    Ok(RecordKey { name: Name::new(format!("{}{}", session.prefix(), key.name.as_str()))?, kind: key.kind })
}

async fn read(session: &mut impl RecordTable, key: RecordKey, is_checked: bool) -> Result<Option<Record>> {
    let id = record_id(&with_prefix(session, key)?);
    only_row(&session.select(Selection::Id(&id), is_checked).await?)?.map(Row::record).transpose()
}

async fn read_each(
    session: &mut impl RecordTable,
    keys: &[RecordKey],
    is_checked: bool,
) -> Result<Vec<Result<Option<Record>>>> {
    let id_of = |key: &RecordKey| Ok(record_id(&with_prefix(session, key.clone())?));
    let ids = keys.iter().map(id_of).collect::<Result<Vec<_>>>()?;
    let mut distinct = ids.clone();
    distinct.sort_unstable();
    distinct.dedup();
    let rows = session.select_each(&distinct, is_checked).await?;
    let record_of = |id: &String| {
        // A column of a fixed width pads the id.
        let found: Vec<_> = rows.iter().filter(|row| row.id.trim_end() == id).collect();
        only_row(&found)?.map(|row| row.record()).transpose()
    };
    Ok(ids.iter().map(record_of).collect())
}

async fn write(session: &mut impl RecordTable, key: RecordKey, record: NewRecord, is_checked: bool) -> Result<bool> {
    let key = with_prefix(session, key)?;
    let id = record_id(&key);
    let mut is_created = false;
    let mut conflicts = 0;
    loop {
        match session.upsert(&id, key.name.as_str(), &record, is_checked).await? {
            Upserted::Done(is_written) => return Ok(is_written),
            Upserted::NoTable(_) if !is_created => {
                session.create_table().await?;
                is_created = true;
            }
            Upserted::Conflict(_) if conflicts < MAX_CONFLICTS => conflicts += 1,
            Upserted::NoTable(error) | Upserted::Conflict(error) => return Err(error),
        }
    }
}

fn jobs_in(rows: Vec<Row>, prefix: &str) -> Result<Vec<ListedJob>> {
    let jobs = rows.into_iter().filter(|row| row.id.starts_with(JOBS));
    jobs.map(|row| Ok(listed_job(&row.id, &row.name, prefix, row.record()?))).collect()
}

async fn prune(session: &mut impl RecordTable, mut records: Vec<OldRecord>, is_dry_run: bool) -> Result<Vec<Leftover>> {
    if !records.is_empty() {
        // A holder that arrives after this check changes the token when it writes, and so keeps its row.
        let mut are_free = session.are_free(&records).await?.into_iter();
        records.retain(|_| are_free.next() == Some(true));
    }
    if !is_dry_run && !records.is_empty() {
        let deleted = session.delete(&records).await?;
        records.retain(|record| deleted.contains(&record.id));
    }
    let name = |record: &OldRecord| record.name.as_str().strip_prefix(session.prefix()).map(str::to_owned);
    Ok(records.into_iter().map(|record| Leftover::new(name(&record), record.id, record.age)).collect())
}

/// Returns the mutex that protects a record.
fn mutex_of(key: &RecordKey) -> Target {
    Target { name: key.name.clone(), primitive: Primitive::Mutex }
}

impl<D: Driver<Session: RecordTable>> Sessions<D> {
    /// Reads a record. `lock_key` returns the key of a mutex, so that its holder's session can serve the record.
    pub async fn read_record(
        &self,
        key: &RecordKey,
        lock_key: impl FnOnce(&Target) -> Option<LockKey<D>>,
    ) -> Result<Option<Record>> {
        if key.kind == RecordKind::Election {
            let try_once = || async {
                let lookup = self.look_up(
                    VisitKind::Lookup,
                    &self.0.election_reads,
                    key.clone(),
                    D::Session::READS_AT_ONCE,
                    |session, keys, is_checked| Box::pin(read_each(session, keys, is_checked)),
                );
                lookup.await?
            };
            return self.repeat_while_blocked(try_once).await;
        }

        let lock = lock_key(&mutex_of(key));
        let try_once = || {
            let lock = lock.clone().filter(|lock| self.has_own_session(lock) && self.should_visit_holder(lock, None));
            let key = key.clone();
            async move {
                if lock.is_some() {
                    self.visit_holder(lock, move |session, is_checked| Box::pin(read(session, key, is_checked))).await
                } else {
                    // A read is safe to repeat, so it needs no ping before it.
                    self.query(VisitKind::Ordinary, move |session, is_checked| Box::pin(read(session, key, is_checked)))
                        .await
                }
            }
        };
        self.repeat_while_blocked(try_once).await
    }

    /// Writes a record, like [`Self::read_record`].
    pub async fn write_record(
        &self,
        key: &RecordKey,
        record: &NewRecord,
        lock_key: impl FnOnce(&Target) -> Option<LockKey<D>>,
    ) -> Result<bool> {
        // A slow write would cost a leader its lock. But holds that need a session each may have left no other one.
        let prefers_holder = key.kind == RecordKind::Job || !self.driver().shares_sessions();
        let lock = lock_key(&mutex_of(key)).filter(|_| prefers_holder);
        let try_once = || {
            let lock = lock.clone().filter(|lock| self.should_visit_holder(lock, Some(record)));
            let key = key.clone();
            let record = record.clone();
            self.visit_holder(lock, move |session, is_checked| Box::pin(write(session, key, record, is_checked)))
        };
        self.repeat_while_blocked(try_once).await
    }

    /// Repeats a visit while its row is locked, for half a heartbeat. During the pauses, it has no turn and no session.
    async fn repeat_while_blocked<T, F>(&self, try_once: impl Fn() -> F + Send) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send,
    {
        let environment = &self.0.environment;
        let mut blocked_since = None;
        let mut has_no_effect = true;
        let mut pause = MIN_BLOCKED_PAUSE;
        loop {
            let error = match try_once().await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            // A try may have lost its first session, whose statement can still commit.
            has_no_effect &= error.has_no_effect();
            let now = environment.now();
            let since = *blocked_since.get_or_insert(now);
            if !is_blocked(&error) || now.since(since) >= self.0.options.heartbeat / 2 {
                return Err(error.with_effect(Effect::none_if(has_no_effect)));
            }

            pause = next_pause(environment.random(), pause, MIN_BLOCKED_PAUSE, MAX_BLOCKED_PAUSE);
            Budget::current().allow_pause(pause);
            environment.sleep(pause)?.await;
        }
    }

    /// Returns the jobs with this backend's prefix.
    pub async fn list_jobs(&self) -> Result<Vec<ListedJob>> {
        self.each_page(JOBS, |session, rows| Box::pin(std::future::ready(jobs_in(rows, session.prefix())))).await
    }

    /// Deletes the old records of free mutexes with this backend's prefix.
    pub async fn prune_records(&self, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
        self.each_page(BEFORE_ALL, move |session, rows| {
            Box::pin(prune(session, rows.into_iter().filter_map(|row| row.if_older(older_than)).collect(), is_dry_run))
        })
        .await
    }

    /// Passes the rows after `start` that have this backend's prefix to `process`. Each page is a visit of its own.
    async fn each_page<T, F>(&self, start: &str, process: F) -> Result<Vec<T>>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut D::Session, Vec<Row>) -> BoxFuture<'a, Result<Vec<T>>> + Copy + Send + 'static,
    {
        let mut all = Vec::new();
        let mut cursor = Some(start.to_owned());
        while let Some(after) = cursor {
            let page = self.visit(move |session| {
                Box::pin(async move {
                    let mut rows = session.select(Selection::After(&after), true).await?;
                    let last = rows.get(D::Session::PAGE_ROWS - 1).map(|row| row.id.clone());
                    rows.retain(|row| row.name.starts_with(session.prefix()));
                    Ok((process(session, rows).await?, last))
                })
            });
            let (found, last) = page.await?;
            all.extend(found);
            cursor = last;
        }
        Ok(all)
    }
}

/// Implements `RecordStore` for a backend whose `sessions` have a [`RecordTable`].
///
/// The backend has a method `lock_key(&self, &Target) -> Option<Key>`: see [`Sessions::read_record`]. Its method
/// `find_holders(&self, &Target, VisitKind)` implements `RecordStore::inspect_mutex`.
/// Its extension `records` is `Some(self)`, and its `Prune::prune` calls [`Sessions::prune_records`].
#[macro_export]
macro_rules! delegate_records {
    ($backend:ty) => {
        const _: () = {
            use $crate::unstable::core::backend::{
                BoxFuture, Inspection, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore,
            };
            use $crate::unstable::core::{Result, Target};

            impl RecordStore for $backend {
                fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
                    Box::pin(self.sessions.read_record(key, |target| self.lock_key(target)))
                }

                fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
                    Box::pin(self.sessions.write_record(key, record, |target| self.lock_key(target)))
                }

                fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
                    Box::pin(self.sessions.list_jobs())
                }

                fn inspect_mutex<'a>(
                    &'a self,
                    mutex: &'a Target,
                    kind: RecordKind,
                ) -> Option<BoxFuture<'a, Result<Inspection>>> {
                    Some(Box::pin(self.find_holders(mutex, $crate::VisitKind::for_record(kind))))
                }

                fn read_limit(&self) -> Option<usize> {
                    Some($crate::RECORD_READ_LIMIT)
                }
            }
        };
    };
}
