//! Waits for locks on the server.
//!
//! A waiting statement keeps a snapshot. Meanwhile `VACUUM` can't remove newer dead rows, and
//! `CREATE INDEX CONCURRENTLY` waits until the snapshot is gone. If the lock's holder is creating the index, the holder
//! and the waiter then wait for each other forever. So a wait runs in *slices* of under a second, each with a new
//! snapshot. But at the end of each slice, the waiter loses its position in the server's queue.
//!
//! After its first slice, a waiter therefore takes a *place*: a helper lock whose key contains the start time of the
//! wait. Only the waiter with the earliest place waits for the lock. Each of the others waits for the place ahead of
//! its own. All waiters with places hold a shared lock, the *mark*, which makes newer waiters leave the server's queue
//! and take places too.
//!
//! Whenever a writer leaves the server's queue, readers could overtake it. So the first waiting writer holds a helper
//! lock that makes read attempts fail. Unlike other waiters, a writer takes a place even before its first slice. If a
//! reader gets the lock while a writer waits, the reader compares their start times, and releases the lock if the
//! writer came first.
//!
//! Each slice sends a `NOTICE`. If one is more than a heartbeat late, the connection counts as silent: the backend ends
//! the session over another connection, and waits again.
//!
//! A wait ends early by a cancel request. The server would log that as an error, with the whole statement. So the
//! statement catches it, and leaves a marker that tells the client to undo the wait.
//!
//! The server grants a lock even if the client is stopped. So a transaction with an idle timeout follows each wait.
//! The waiter *claims* the lock by committing that transaction. If the waiter doesn't commit in time, the server ends
//! the session, which has no other holds.

use std::ops::RangeInclusive;
use std::pin::pin;

use futures_util::StreamExt;
use futures_util::future::{Either, join, select};
use pilotman_core::Result;
use pilotman_session::Stop;
use sha2::{Digest, Sha256};
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::error::SqlState;

use crate::failure;
use crate::key::{PostgresKey, THIS_DATABASE};
use crate::options::Scope;
use crate::request::Mode;
use crate::session::{PostgresSession, WaitFailure};
use crate::statements::{self, NOTICE_PREFIX, SLICE_MILLIS};

/// Slices grow up to this length while other programs wait without slices. Those programs keep their positions in the
/// server's queue, so a waiter with short slices would never reach the front.
const MAX_SLICE_MILLIS: u32 = 30_000;

/// A wait returns to the client after this many slices. Otherwise its notices would fill a stopped client's socket,
/// and the server process would block while still holding its place.
const MAX_SLICES: u32 = 20;

/// The session setting with the state of a wait that returned without the lock. It is empty at other times.
const PAUSED_SETTING: &str = "pilotman.paused";

/// Begins [`PAUSED_SETTING`] if the wait was cancelled. The server's message follows.
const CANCELLED_MARKER: &str = "cancelled:";

/// The inner handler of a cancelled slice. The server signals a session twice for each cancel request: once alone, and
/// once with its process group. The second signal should arrive here, and not in [`cancel_handler`] or after it.
const AWAIT_SECOND_SIGNAL: &str = "when query_canceled then perform pg_catalog.pg_sleep(0.002);raise;";

/// Ends the transaction that [`wait`] leaves open.
pub(crate) const CLAIM: &str = "commit";

/// The session setting that stores the statement for a wait's first slice.
const FIRST_SLICE_SETTING: &str = "pilotman.wait";
/// The session setting that stores the wait's other statements, separated by semicolons.
const STATEMENTS_SETTING: &str = "pilotman.line";

/// The start time of the wait in ms, cut to 32 bits. It forms the lower half of a place's key.
const WAIT_START: &str = "((extract(epoch from pg_catalog.statement_timestamp())*1000)::int8&4294967295)";

/// Start times wrap around, so they can only be compared if they are less than 2^31 ms (24.8 days) apart. A waiter
/// whose place is more than 20 days old therefore exchanges it for a place that is 10 days old.
const MAX_PLACE_AGE_MILLIS: u32 = 20 * 24 * 3600 * 1000;

/// The helper locks that keep the waiters of one key in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WaitQueue {
    /// The upper half of the places' keys. The lower half is the time.
    places: u32,
    /// All waiters that have a place and have left the server's queue share this lock.
    pub(crate) mark: PostgresKey,
    /// One of the waiting writers holds this lock.
    pub(crate) writers: PostgresKey,
}

impl WaitQueue {
    pub(crate) fn of(key: PostgresKey) -> Self {
        let hash = Sha256::digest(format!("pilotman\0line\0{key}"));
        let number =
            |index: usize| u32::from_be_bytes([hash[index], hash[index + 1], hash[index + 2], hash[index + 3]]);
        let pair = |index: usize| PostgresKey::Pair(number(index).cast_signed(), number(index + 4).cast_signed());
        Self { places: number(0), mark: pair(4), writers: pair(12) }
    }

    /// Returns an expression that is true if no writer waits. Concurrent checks don't disturb each other.
    pub(crate) fn no_writer(self) -> String {
        let check = statements::attempt(self.writers, Scope::Session, Mode::Shared);
        format!("case when {check} then {} else false end", statements::unlock(self.writers, Mode::Shared))
    }

    /// Returns the keys that this queue's places can have.
    pub(crate) fn place_keys(self) -> RangeInclusive<PostgresKey> {
        let first = i64::from(self.places) << 32;
        PostgresKey::Big(first)..=PostgresKey::Big(first | i64::from(u32::MAX))
    }
}

/// How a wait statement has returned.
enum Returned {
    Granted,
    /// It has used its slices, and keeps its place.
    Paused,
    /// It may have stopped anywhere, with or without the lock and its place, so it can't resume.
    /// The text is the server's message.
    Cancelled(String),
}

/// Waits for a lock, using a session that has no holds. Returns `false` if `stop` ended the wait. After `true`, the
/// caller must still run [`CLAIM`] to keep the lock.
pub(crate) async fn wait(session: &mut PostgresSession, key: PostgresKey, mode: Mode, stop: &mut Stop) -> Result<bool> {
    if session.stored_wait != Some((key, mode)) {
        session.stored_wait = None;
        session.query_in_wait(&store_statements(key, mode)).await?;
        // A pooler may reset the settings.
        session.stored_wait = (!session.is_behind_trusted_pooler()).then_some((key, mode));
    }
    let block = session.block_with_pooler_check(&key.pg_locks_condition(1), |check| wait_block(check, mode));
    let mut returned = wait_once(session, &block, stop, true).await;
    if matches!(&returned, Err(WaitFailure::Refused(error)) if forbids_slices(error)) {
        // The block may have taken helper locks, or the lock itself, before it failed.
        let undo = format!("rollback;{}select pg_catalog.pg_advisory_unlock_all()", session.pooler_check(None));
        session.query_in_wait(&undo).await?;
        let wait = format!("select {}", statements::wait(key, Scope::Session, mode));
        returned = wait_once(session, &wait, stop, false).await;
    }
    while matches!(returned, Ok(Returned::Paused)) && !stop.is_requested() {
        // The driver pipelines the statements, so the session is never idle without a timeout.
        let resume = long_wait_block(mode, true);
        let (committed, resumed) = join(session.query_in_wait(CLAIM), wait_once(session, &resume, stop, true)).await;
        committed?;
        returned = resumed;
    }
    finish(session, returned, stop).await
}

/// Runs a wait statement, and opens the transaction whose idle timeout is the deadline for the claim.
/// `has_notices` says whether the statement sends periodic notices.
async fn wait_once(
    session: &PostgresSession,
    sql: &str,
    stop: &mut Stop,
    has_notices: bool,
) -> Result<Returned, WaitFailure> {
    // The driver pipelines both requests, so the second one runs even if this process is stopped by then.
    let wait = pin!(session.query_until_stopped(sql, stop, has_notices));
    let begin = pin!(begin_claim(session));
    let (ended, mut begun) = match select(wait, begin).await {
        Either::Left((Err(WaitFailure::Silent), _)) => return Err(WaitFailure::Silent),
        Either::Left((ended, begin)) => (ended, unless_silent(session, begin).await?),
        Either::Right((begun, wait)) => (wait.await, begun),
    };
    // A cancel request that just misses the wait can hit the `begin`. The caller always ends the transaction, and the
    // server would log a warning if there were none.
    if begun.as_ref().is_err_and(|failed| !failed.has_transaction && failure::is_cancelled(&failed.error)) {
        begun = unless_silent(session, begin_claim(session)).await?;
    }
    ended?;
    let state = begun.map_err(|failed| WaitFailure::Refused(failed.error))?;
    Ok(match state.strip_prefix(CANCELLED_MARKER) {
        Some(message) => Returned::Cancelled(message.to_owned()),
        None if state.is_empty() => Returned::Granted,
        None => Returned::Paused,
    })
}

/// How [`begin_claim`] failed.
struct BeginFailure {
    error: tokio_postgres::Error,
    /// Whether the error came after the `begin`, and has left a failed transaction open.
    has_transaction: bool,
}

/// Begins the transaction that follows a wait, and returns the value of [`PAUSED_SETTING`].
async fn begin_claim(session: &PostgresSession) -> Result<String, BeginFailure> {
    let sql = format!(
        "begin isolation level read committed;set local idle_in_transaction_session_timeout='{}s';\
         {}select pg_catalog.current_setting('{PAUSED_SETTING}',true)",
        session.connector.postgres.sessions.claim_seconds(),
        session.pooler_check(None),
    );
    let mut has_transaction = false;
    let mut state = String::new();
    let sent = session.connection.client.simple_query_raw(&sql).await;
    let mut messages = pin!(sent.map_err(|error| BeginFailure { error, has_transaction })?);
    while let Some(message) = messages.next().await {
        match message.map_err(|error| BeginFailure { error, has_transaction })? {
            SimpleQueryMessage::CommandComplete(_) => has_transaction = true,
            SimpleQueryMessage::Row(row) => row.get(0).unwrap_or_default().clone_into(&mut state),
            _ => {}
        }
    }
    session.connector.environment.note_answer();
    Ok(state)
}

/// Gives the server a heartbeat to answer a request.
async fn unless_silent<T>(session: &PostgresSession, request: impl Future<Output = T>) -> Result<T, WaitFailure> {
    session.within_heartbeat(async { Ok(request.await) }).await.map_err(|_| WaitFailure::Silent)
}

/// Returns whether the wait succeeded. If not, releases the lock and all helper locks.
async fn finish(session: &PostgresSession, returned: Result<Returned, WaitFailure>, stop: &Stop) -> Result<bool> {
    let undo = format!("rollback;set {PAUSED_SETTING}='';select pg_catalog.pg_advisory_unlock_all()");
    match returned {
        Ok(Returned::Granted) => Ok(true),
        Ok(Returned::Paused) => session.query_in_wait(&undo).await.map(|_| false),
        Ok(Returned::Cancelled(message)) => {
            session.query_in_wait(&undo).await?;
            if stop.is_requested() { Ok(false) } else { Err(failure::cancelled(&message)) }
        }
        Err(WaitFailure::Silent) => Err(failure::silent_wait()),
        Err(WaitFailure::Refused(error)) => {
            let stopped = failure::is_cancelled(&error) && stop.is_requested();
            let error = session.within_heartbeat(async { Ok(session.undo_after_error(error, &undo).await) }).await?;
            if stopped { Ok(false) } else { Err(error) }
        }
    }
}

/// Returns whether PL/pgSQL is missing, or the role lacks permission to use PL/pgSQL, `pg_locks` or `pg_sleep`. A wait
/// then can't run in slices, so it keeps one snapshot throughout.
fn forbids_slices(error: &tokio_postgres::Error) -> bool {
    matches!(error.code(), Some(&SqlState::UNDEFINED_OBJECT | &SqlState::INSUFFICIENT_PRIVILEGE))
}

/// Returns SQL that saves all key-specific statements in session settings. The block that executes them is then the
/// same for all locks, and needs only one entry in the server's statistics.
fn store_statements(key: PostgresKey, mode: Mode) -> String {
    let queue = WaitQueue::of(key);
    let WaitQueue { places, mark, writers } = queue;
    let place_base = i64::from(places) << 32;
    let wait = statements::wait(key, Scope::Session, mode);
    let unlock = statements::unlock(key, mode);
    let rows = key.pg_locks_condition(1);
    // Concurrent checks block each other for a moment, so check up to three times.
    let check = format!(
        "case when {} then {} else false end",
        statements::attempt(mark, Scope::Session, Mode::Exclusive),
        statements::unlock(mark, Mode::Exclusive)
    );
    let mark_is_free =
        format!("({check} or {check} or case when pg_catalog.pg_sleep(0.002) is null then false else {check} end)");
    // `sql_after_grant` computes the result of a first slice that got the lock. Null means that `rw_ordering` must
    // decide.
    let (rw_ordering, sql_after_grant) = match mode {
        Mode::Shared => {
            let earlier_places = format!(
                "select from pg_catalog.pg_locks where granted and {THIS_DATABASE} and objsubid=1 and classid::int8={places} \
                 and ({WAIT_START}-objid::int8)&4294967295 between 1 and 2147483647"
            );
            let compare = format!("select case when exists({earlier_places}) then not {unlock} else true end");
            (compare, format!("case when {} then true end", queue.no_writer()))
        }
        _ => {
            let bar_readers = statements::attempt(writers, Scope::Transaction, Mode::Exclusive);
            (
                format!("select {bar_readers},pg_catalog.pg_try_advisory_xact_lock('{place_base}'::int8|{WAIT_START})"),
                "true".to_owned(),
            )
        }
    };
    // Use one statement, so that the server plans everything before it waits.
    let first_wait = format!(
        "select case when pg_catalog.set_config('lock_timeout','{SLICE_MILLIS}',true) is null then false \
         when not {mark_is_free} then false when {wait} is null then false when {mark_is_free} then {sql_after_grant} \
         else not {unlock} end"
    );
    // The `DO` blocks refer to these entries by position: 1 is the base of the places' keys, 2 orders readers and
    // writers, 3 takes the mark, 4 finds a grant and other waiters, 5 waits, 6 releases the mark, 7 bars readers, and 8
    // admits them again.
    let other_statements = [
        place_base.to_string(),
        rw_ordering,
        format!("select {}", statements::attempt(mark, Scope::Session, Mode::Shared)),
        format!(
            "select bool_or(granted and pid=pg_catalog.pg_backend_pid()),bool_or(not granted) \
             from pg_catalog.pg_locks where {rows}"
        ),
        format!("select {wait}"),
        format!("select {}", statements::unlock(mark, Mode::Shared)),
        format!("select {}", statements::attempt(writers, Scope::Session, Mode::Exclusive)),
        format!("select {}", statements::unlock(writers, Mode::Exclusive)),
    ];
    let set = |name, text: &str| format!("pg_catalog.set_config('{name}','{}',false)", text.replace('\'', "''"));
    format!("select {},{}", set(FIRST_SLICE_SETTING, &first_wait), set(STATEMENTS_SETTING, &other_statements.join(";")))
}

/// Returns the handler of a cancel request. It must set the marker, because a return without one is a grant.
///
/// A block with a handler can't commit, so each part between two commits needs its own.
fn cancel_handler() -> String {
    format!(
        "when query_canceled then \
         perform pg_catalog.set_config('{PAUSED_SETTING}','{CANCELLED_MARKER}'||sqlerrm,false);return;"
    )
}

/// Returns the `DO` block that waits for the lock. The first slice uses the server's queue, unless other waiters have
/// places. Later slices use places. `check` is empty, or the PL/pgSQL that detects a session shared by a pooler.
///
/// The block is one statement, because readers could overtake a writer in the gap between two statements. The part for
/// long waits is a nested block, which the server parses only when needed.
fn wait_block(check: &str, mode: Mode) -> String {
    let rw_ordering =
        format!("execute pg_catalog.split_part(pg_catalog.current_setting('{STATEMENTS_SETTING}'),';',2)");
    let (before, after) = match mode {
        Mode::Write => (format!("{rw_ordering};"), String::new()),
        Mode::Shared => (String::new(), format!("if has is null then {rw_ordering} into has;end if;")),
        Mode::Exclusive | Mode::Permit(_) => (String::new(), String::new()),
    };
    let on_cancel = cancel_handler();
    format!(
        "do $pilotman$ declare has bool; begin {check}{before}\
           begin begin \
             execute pg_catalog.current_setting('{FIRST_SLICE_SETTING}') into has;{after}\
             if has then return;end if;\
           exception when lock_not_available then null;{AWAIT_SECOND_SIGNAL}end;\
           exception {on_cancel}end;\
           {};\
         end $pilotman$",
        long_wait_block(mode, false)
    )
}

/// Returns the `DO` block that holds a place while it waits, for at most [`MAX_SLICES`] slices. A resumed wait still
/// has its helper locks.
///
/// The block's variables:
/// - `ahead`: the place just ahead of this waiter's
/// - `has`: whether a lock was granted
/// - `others`: whether other sessions are in the server's queue
/// - `late`: whether the last slice timed out
/// - `writes`: whether this waiter holds the lock that bars readers
fn long_wait_block(mode: Mode, is_resumed: bool) -> String {
    let (bar_readers, admit_readers) = match mode {
        Mode::Write => {
            ("if not writes then execute texts[7] into writes;end if;", "if writes then execute texts[8];end if;")
        }
        _ => ("", ""),
    };
    let take_place =
        "while not pg_catalog.pg_try_advisory_lock(places|place) loop place:=(place+1)&4294967295;end loop;";
    let on_cancel = cancel_handler();
    let start = if is_resumed {
        format!(
            "select s[1],s[2],s[3] into place,writes,slice \
               from pg_catalog.string_to_array(pg_catalog.current_setting('{PAUSED_SETTING}'),';') s;\
             set {PAUSED_SETTING}='';\
             if ({WAIT_START}-place)&4294967295>{MAX_PLACE_AGE_MILLIS} then \
               perform pg_catalog.pg_advisory_unlock(places|place);\
               place:=({WAIT_START}-{MAX_PLACE_AGE_MILLIS}/2)&4294967295;{take_place}\
             end if;"
        )
    } else {
        format!(
            "begin \
               {take_place}loop execute texts[3] into has;exit when has;perform pg_catalog.pg_sleep(0.001);end loop;\
               {bar_readers}\
             exception {on_cancel}end;\
             commit;"
        )
    };
    format!(
        "do $line$ declare texts text[]:=\
         pg_catalog.string_to_array(pg_catalog.current_setting('{STATEMENTS_SETTING}'),';');\
           places int8:=texts[1];place int8:={WAIT_START};ahead int8;has bool;others bool;late bool:=true;\
           writes bool:=false;\
           slice int4:={SLICE_MILLIS}/2;slices int4:=0; \
         begin \
           {start}\
           loop \
             begin begin \
               {bar_readers}if late then execute texts[4] into has,others;exit when has;end if;\
               slices:=slices+1;\
               if slices>{MAX_SLICES} then \
                 if ahead is not null then slice:={SLICE_MILLIS}/2;end if;\
                 perform pg_catalog.set_config('{PAUSED_SETTING}',pg_catalog.concat_ws(';',place,writes,slice),false);\
                 return;\
               end if;\
               slice:=case when late and others and ahead is null then least(slice*2,{MAX_SLICE_MILLIS}) \
               else {SLICE_MILLIS} end;\
               perform pg_catalog.set_config('lock_timeout',slice::text,true);raise notice '{NOTICE_PREFIX}%',slice;\
               select objid::int8 into ahead from pg_catalog.pg_locks where granted and {THIS_DATABASE} and objsubid=1 \
                 and classid::int8=(places>>32&4294967295) and (place-objid::int8)&4294967295 between 1 and 2147483647 \
                 order by (place-objid::int8)&4294967295 limit 1;\
               if ahead is null then execute texts[5];exit;end if;\
               perform pg_catalog.pg_advisory_xact_lock_shared(places|ahead);\
               late:=false;\
             exception when lock_not_available then late:=true;{AWAIT_SECOND_SIGNAL}end;\
             exception {on_cancel}end;\
             commit;\
           end loop;\
           begin \
             perform pg_catalog.pg_advisory_unlock(places|place);execute texts[6];{admit_readers}\
           exception {on_cancel}end;\
         end $line$"
    )
}
