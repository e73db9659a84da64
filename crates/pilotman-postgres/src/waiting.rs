//! Waiting on the server.
//!
//! A statement that waits keeps a snapshot. As long as it does, `VACUUM` removes nothing that has died since, and `CREATE INDEX
//! CONCURRENTLY` waits for it: for ever, if it runs in the job that has the lock. So each wait ends within a second and is begun
//! anew, by the server itself, which would lose the waiter's place in the server's queue.
//!
//! Whoever has waited for longer therefore takes a *place*: a lock whose number is the time at which the wait began. Only who has
//! the earliest place waits for the lock, and the others each for the place before theirs. All of them share a *mark*, by which
//! those who come later find that there is a line, and those who are still in the server's queue that they have to step back.
//!
//! Whenever a writer leaves the server's queue, readers behind it get the lock, and readers that come find it free for them. So the
//! first writer that waits has a lock for that: attempts of readers fail meanwhile. A writer also has its place from the start, and
//! a reader that gets the lock after a wait while a writer waits compares the times.

use std::pin::pin;

use futures_util::future::{Either, select};
use pilotman_core::{Error, Result};
use pilotman_session::Stop;
use sha2::{Digest, Sha256};
use tokio_postgres::error::SqlState;

use crate::failure;
use crate::key::{HERE, PostgresKey};
use crate::options::Scope;
use crate::request::Mode;
use crate::session::{Ended, PostgresSession};
use crate::statements::{self, SLICE, SPEAKS};

/// While programs wait that keep their place in the server's queue, and their snapshots, whoever left it so often would never be
/// first there.
const LONGEST_SLICE: u32 = 30_000;

/// Where the first statement of a wait is set, and where those that follow are.
const FIRST: &str = "pilotman.wait";
const OTHERS: &str = "pilotman.line";

/// When the wait began, as places have it.
const SINCE: &str = "((extract(epoch from pg_catalog.statement_timestamp())*1000)::int8&4294967295)";

/// The locks by which those who wait for one key keep their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Line {
    /// The upper half of the places' numbers. The lower one has the time.
    places: u32,
    /// Shared by all who have a place and are out of the server's queue.
    pub(crate) mark: PostgresKey,
    /// One of the writers that wait has it.
    writers: PostgresKey,
}

impl Line {
    pub(crate) fn of(key: PostgresKey) -> Self {
        let hash = Sha256::digest(format!("pilotman\0line\0{key}"));
        let number = |at: usize| u32::from_be_bytes([hash[at], hash[at + 1], hash[at + 2], hash[at + 3]]);
        let pair = |at: usize| PostgresKey::Pair(number(at).cast_signed(), number(at + 4).cast_signed());
        Self { places: number(0), mark: pair(4), writers: pair(12) }
    }

    /// Whether no writer waits, as an expression. Readers that look don't disturb each other.
    pub(crate) fn no_writer(self) -> String {
        let look = statements::attempt(self.writers, Scope::Session, Mode::Shared);
        format!("case when {look} then {} else false end", statements::unlock(self.writers, Mode::Shared))
    }

    /// Whether this is one of its keys, but the mark.
    pub(crate) fn has(self, key: PostgresKey) -> bool {
        key == self.writers || matches!(key, PostgresKey::Big(key) if (key.cast_unsigned() >> 32) as u32 == self.places)
    }
}

/// Waits for a lock in a session that holds nothing. `None`: it was stopped.
///
/// The server runs `next` as soon as the wait has ended, for a value that comes with the lock, or doesn't.
pub(crate) async fn wait(
    session: &mut PostgresSession,
    key: PostgresKey,
    mode: Mode,
    next: Option<&str>,
    stop: &mut Stop,
) -> Result<Option<Option<String>>> {
    if session.waits_for != Some((key, mode)) {
        session.waits_for = None;
        session.query(&settings(key, mode)).await.map_err(failure::of_statement)?;
        // A pooler may clear them.
        session.waits_for = (!session.is_claimed()).then_some((key, mode));
    }
    let block = block(&session.check_session(Some(&key.rows(1))), mode);
    let (mut ended, value) = wait_and_next(session, &block, next, stop).await;
    if matches!(&ended, Err(Ended::Refused(error)) if is_without_blocks(error)) {
        let wait = format!("select {}", statements::wait(key, Scope::Session, mode));
        ended = session.query_until(&wait, stop, false).await;
    }
    Ok(settle(session, ended, stop).await?.then_some(value))
}

async fn wait_and_next(
    session: &PostgresSession,
    block: &str,
    next: Option<&str>,
    stop: &mut Stop,
) -> (Result<(), Ended>, Option<String>) {
    let wait = session.query_until(block, stop, true);
    let Some(next) = next else { return (wait.await, None) };
    // Both are sent at once, and answered one after the other.
    match select(pin!(wait), pin!(session.value(next))).await {
        Either::Left((Ok(()), value)) => (Ok(()), value.await.ok().flatten()),
        Either::Left((ended, _)) => (ended, None),
        // The connection has failed.
        Either::Right((_, wait)) => (wait.await, None),
    }
}

/// After an error the session may have anything that a wait takes, the lock included.
async fn settle(session: &PostgresSession, ended: Result<(), Ended>, stop: &Stop) -> Result<bool> {
    match ended {
        Ok(()) => Ok(true),
        Err(Ended::Silent) => {
            Err(Error::unavailable("nothing is heard any more of a session that waits").no_effect(false))
        }
        Err(Ended::Refused(error)) => {
            let stopped = failure::is_cancelled(&error) && stop.is_requested();
            let error = session.after(error, "select pg_catalog.pg_advisory_unlock_all()").await;
            if stopped { Ok(false) } else { Err(error) }
        }
    }
}

/// Whether the database has no PL/pgSQL, or none for this role. Then waits keep their snapshots.
fn is_without_blocks(error: &tokio_postgres::Error) -> bool {
    matches!(error.code(), Some(code) if *code == SqlState::UNDEFINED_OBJECT || *code == SqlState::INSUFFICIENT_PRIVILEGE)
}

/// Sets the statements of a wait that have the numbers of its lock. The text that runs them is the same for all locks, since servers
/// keep statistics by the text.
fn settings(key: PostgresKey, mode: Mode) -> String {
    let line = Line::of(key);
    let Line { places, mark, writers } = line;
    let first = i64::from(places) << 32;
    let (wait, unlock, rows) =
        (statements::wait(key, Scope::Session, mode), statements::unlock(key, mode), key.rows(1));
    // Others who look at the same moment are in the way, but only for as long as that takes.
    let look = format!(
        "case when {} then {} else false end",
        statements::attempt(mark, Scope::Session, Mode::Exclusive),
        statements::unlock(mark, Mode::Exclusive)
    );
    let nobody =
        format!("({look} or {look} or case when pg_catalog.pg_sleep(0.002) is null then false else {look} end)");
    let (beside, granted) = match mode {
        Mode::Shared => {
            let earlier = format!(
                "select from pg_catalog.pg_locks where granted and {HERE} and objsubid=1 and classid::int8={places} \
                 and ({SINCE}-objid::int8)&4294967295 between 1 and 2147483647"
            );
            let compare = format!("select case when exists({earlier}) then not {unlock} else true end");
            (compare, format!("case when {} then true end", line.no_writer()))
        }
        _ => {
            let claim = statements::attempt(writers, Scope::Transaction, Mode::Exclusive);
            (format!("select {claim},pg_catalog.pg_try_advisory_xact_lock('{first}'::int8|{SINCE})"), "true".to_owned())
        }
    };
    // In one statement, it is planned before it waits.
    let first_wait = format!(
        "select case when pg_catalog.set_config('lock_timeout','{SLICE}',true) is null then false \
         when not {nobody} then false when {wait} is null then false when {nobody} then {granted} else not {unlock} end"
    );
    let others = [
        first.to_string(),
        beside,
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
    format!("select {},{}", set(FIRST, &first_wait), set(OTHERS, &others.join(";")))
}

/// The first slice is in the server's own queue, where there is no line, and all others in the line. It ends with the lock.
///
/// All of it is one statement: while the client would send another one, nobody would wait, and readers would pass a writer. What most
/// waits don't need is a text within the text, which the server only reads when it comes there.
fn block(check: &str, mode: Mode) -> String {
    let beside = format!("execute pg_catalog.split_part(pg_catalog.current_setting('{OTHERS}'),';',2)");
    let (before, after, claim, leave) = match mode {
        Mode::Write => (
            format!("{beside};"),
            String::new(),
            "if not writes then execute texts[7] into writes;end if;",
            "if writes then execute texts[8];end if;",
        ),
        Mode::Shared => (String::new(), format!("if has is null then {beside} into has;end if;"), "", ""),
        Mode::Exclusive | Mode::Permit(_) => (String::new(), String::new(), "", ""),
    };
    format!(
        "do $pilotman$ declare has bool; begin {check}{before}\
           begin \
             execute pg_catalog.current_setting('{FIRST}') into has;{after}\
             if has then return;end if;\
           exception when lock_not_available then null;end;\
           do $line$ declare texts text[]:=pg_catalog.string_to_array(pg_catalog.current_setting('{OTHERS}'),';');\
             places int8:=texts[1];place int8:={SINCE};ahead int8;has bool;others bool;late bool:=true;writes bool:=false;slice int4:={SLICE}/2; \
           begin \
             while not pg_catalog.pg_try_advisory_lock(places|place) loop place:=(place+1)&4294967295;end loop;\
             loop execute texts[3] into has;exit when has;perform pg_catalog.pg_sleep(0.001);end loop;\
             {claim}commit;\
             loop \
               {claim}if late then execute texts[4] into has,others;exit when has;end if;\
               slice:=case when late and others and ahead is null then least(slice*2,{LONGEST_SLICE}) else {SLICE} end;\
               perform pg_catalog.set_config('lock_timeout',slice::text,true);raise notice '{SPEAKS}%',slice;\
               begin \
                 select objid::int8 into ahead from pg_catalog.pg_locks where granted and {HERE} and objsubid=1 \
                   and classid::int8=(places>>32&4294967295) and (place-objid::int8)&4294967295 between 1 and 2147483647 \
                   order by (place-objid::int8)&4294967295 limit 1;\
                 if ahead is null then execute texts[5];exit;end if;\
                 perform pg_catalog.pg_advisory_xact_lock_shared(places|ahead);\
                 late:=false;\
               exception when lock_not_available then late:=true;end;\
               commit;\
             end loop;\
             perform pg_catalog.pg_advisory_unlock(places|place);execute texts[6];{leave}\
           end $line$;\
         end $pilotman$"
    )
}
