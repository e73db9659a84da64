//! Lists and force-releases holds, if the user has the necessary permissions.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, SystemTime};

use pilotman_core::backend::{BackendError, Effect, Holder, Inspection};
use pilotman_core::{Error, Primitive, Result, Target};

use crate::driver::{Failure, Value};
use crate::failure::{self, Answer, RDS_GRANT};
use crate::names::semaphore_of;
use crate::request::{Mode, OracleRequest};
use crate::session::OracleSession;
use crate::statements::{self, SessionId, number, text, unsigned};

/// Error codes for killing a session, in order: a session can't kill itself; the session doesn't exist; the session is
/// marked to be killed.
const OWN_SESSION: u32 = 27;
const NO_SUCH_SESSION: u32 = 30;
const MARKED_FOR_KILL: u32 = 31;

/// A hold or a wait of one session.
struct Row {
    name: String,
    is_permit: bool,
    held_mode: Option<i64>,
    is_waiting: bool,
    age: Option<Duration>,
    session: Option<SessionId>,
    owner: String,
}

fn parse_row(row: &[Value]) -> Row {
    let printable = |index: usize| text(row, index).map(|text| pilotman_core::backend::printable(&text, 60));
    let session =
        (|| Some(SessionId { sid: unsigned(row, 4)?, serial: unsigned(row, 5)?, instance: unsigned(row, 6)? }))();
    let details = [("user", printable(7)), ("on", printable(8)), ("program", printable(9)), ("module", printable(10))];
    let details = details.into_iter().filter_map(|(label, text)| text.map(|text| format!(", {label} {text}")));
    let id_text = session.map_or_else(String::new, |id| format!(" {},{},@{}", id.sid, id.serial, id.instance));
    Row {
        name: text(row, 0).unwrap_or_default(),
        is_permit: false,
        // Mode 0 means no hold, and mode 1 (`NL`, the null mode) excludes nobody.
        held_mode: number(row, 1).filter(|mode| *mode > 1),
        is_waiting: number(row, 2).is_some_and(|mode| mode > 0),
        age: unsigned(row, 3).map(Duration::from_secs),
        session,
        owner: format!("session{id_text}{}", details.collect::<String>()),
    }
}

impl Row {
    /// Turns a row of a permit or a gate into a row of its semaphore. Returns other rows unchanged.
    fn merge_into_semaphore(self) -> Self {
        let Some((semaphore, is_gate)) = semaphore_of(&self.name) else { return self };
        // Whoever has the gate is a waiter too. A waiter checks a permit by holding it in a shared mode.
        let held_mode = self.held_mode.filter(|mode| !is_gate && *mode == Mode::Exclusive as i64);
        Self { name: semaphore.to_owned(), is_permit: true, held_mode, is_waiting: is_gate, ..self }
    }

    fn holder(&self) -> Holder {
        let mut holder = Holder::default();
        holder.owner = self.owner.clone();
        // Mode 2 is `SS` (sub shared), and mode 5 is `SSX` (shared sub exclusive).
        holder.primitive = match self.held_mode {
            _ if self.is_permit => Some("permit"),
            Some(2) => Some("read"),
            Some(5) => Some("upgradeable_read"),
            // Other modes don't identify the primitive: a mutex, a write and an upgraded read all use `X`.
            _ => None,
        };
        holder.since = self.age.and_then(|age| SystemTime::now().checked_sub(age));
        holder
    }
}

async fn read_rows(session: &mut OracleSession, name: Option<&str>) -> Result<Vec<Row>> {
    let rows = session.query(statements::holders(name)).await;
    let rows = rows.map_err(|failure| map_view_error(session, failure))?;
    Ok(rows.iter().map(|row| parse_row(row)).collect())
}

/// Returns the rows of one lock.
async fn rows_of(session: &mut OracleSession, lock: &OracleRequest) -> Result<Vec<Row>> {
    if lock.permits.is_none() {
        return read_rows(session, Some(lock.name.as_str())).await;
    }
    let rows = read_rows(session, None).await?.into_iter().map(Row::merge_into_semaphore);
    Ok(rows.filter(|row| row.is_permit && row.name == lock.name.as_str()).collect())
}

/// Returns the physical names of the locks that are held or waited for.
pub(crate) async fn names_in_use(session: &mut OracleSession) -> Result<HashSet<String>> {
    Ok(read_rows(session, None).await?.into_iter().map(|row| row.name).collect())
}

/// Returns the advice for a user who can't list holders.
pub(crate) fn view_advice(user: &str) -> String {
    let grants =
        ["DBMS_LOCK_ALLOCATED", "GV_$LOCK", "GV_$SESSION"].map(|view| format!("GRANT SELECT ON SYS.{view} TO {user}"));
    format!("ask an administrator to run: {} {RDS_GRANT}", grants.join("; "))
}

/// Returns the advice for a user who can't end sessions.
pub(crate) fn kill_advice(user: &str) -> String {
    format!(
        "ask an administrator to run: GRANT ALTER SYSTEM TO {user} (Amazon RDS doesn't allow that: end the session \
         with rdsadmin.rdsadmin_util.kill)"
    )
}

fn map_view_error(session: &OracleSession, failure: Failure) -> Error {
    if failure::is_missing(&failure) || failure::is_forbidden(&failure) {
        Error::misconfigured("the user has no permission to list lock holders")
            .with_source(failure)
            .with_advice(view_advice(session.user()))
    } else {
        session.error(failure)
    }
}

/// Returns the state of a lock.
pub(crate) async fn inspect(session: &mut OracleSession, lock: &OracleRequest, target: &Target) -> Result<Inspection> {
    let rows = rows_of(session, lock).await?;
    let mut inspection = inspection_from_rows(lock.name.as_str(), &rows);
    inspection.name = Some(target.name.as_str().to_owned());
    if target.primitive == Primitive::Mutex {
        // Readers of the same physical name block the mutex, so they must not look like holders of another lock.
        for holder in &mut inspection.holders {
            holder.primitive = None;
        }
    }
    Ok(inspection)
}

/// Returns whether a lock has any holder or waiter.
pub(crate) async fn is_in_use(session: &mut OracleSession, lock: &OracleRequest) -> Result<bool> {
    Ok(!rows_of(session, lock).await?.is_empty())
}

fn inspection_from_rows<'a>(physical: &str, rows: impl IntoIterator<Item = &'a Row> + Clone) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.physical = physical.to_owned();
    inspection.holders = rows.clone().into_iter().filter(|row| row.held_mode.is_some()).map(Row::holder).collect();
    inspection.waiters = Some(rows.into_iter().filter(|row| row.is_waiting).count());
    inspection
}

/// Returns all locks that are held or waited for.
pub(crate) async fn list(session: &mut OracleSession) -> Result<Vec<Inspection>> {
    let rows: Vec<_> = read_rows(session, None).await?.into_iter().map(Row::merge_into_semaphore).collect();
    let mut rows_by_name: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in &rows {
        rows_by_name.entry(&row.name).or_default().push(row);
    }
    Ok(rows_by_name.into_iter().map(|(name, rows)| inspection_from_rows(name, rows)).collect())
}

/// Ends the sessions that hold a lock, and returns their holders. Each holder's `owner` text gets a note that the
/// session's other locks end too.
///
/// If `only` is set, ends just the listed holders, and adds no note. Holders are matched by their `owner` text, which
/// includes the session's serial number and so never matches a later session.
pub(crate) async fn end_holders(
    session: &mut OracleSession,
    lock: &OracleRequest,
    only: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    let mut ended = Vec::new();
    let mut killed = Vec::new();
    for row in rows_of(session, lock).await? {
        let (Some(_), Some(id)) = (row.held_mode, row.session) else { continue };
        let mut holder = row.holder();
        match only {
            Some(only) if !holder.is_among(only) => continue,
            Some(_) => {}
            None => holder.owner += ", with all other locks of its session",
        }
        // A session can hold several permits.
        let answer = if killed.contains(&id) { Ok(Vec::new()) } else { session.run(statements::kill(&id)).await };
        match answer {
            Ok(_) | Err(Failure { code: Some(MARKED_FOR_KILL), .. }) => {}
            Err(failure) if failure.code == Some(OWN_SESSION) || session.id() == Some(id) => session.mark_lost(),
            Err(failure) if failure.code == Some(NO_SUCH_SESSION) => continue,
            Err(failure) => {
                let error = if failure::is_forbidden(&failure) {
                    session.error(failure).with_advice(kill_advice(session.user()))
                } else {
                    session.error(failure)
                };
                return Err(if ended.is_empty() { error } else { error.with_effect(Effect::Unknown) });
            }
        }
        killed.push(id);
        ended.push(holder);
    }
    Ok(ended)
}

/// Checks that the user can call `DBMS_LOCK`. Acquires no lock.
pub(crate) async fn check(session: &mut OracleSession) -> Result<()> {
    let outputs = session.run(statements::check()).await;
    let outputs = outputs.map_err(|failure| session.error(failure))?;
    match failure::parse_answer(number(&outputs, 0))? {
        Answer::OwnershipMismatch | Answer::Done => Ok(()),
        _ => Err(Error::rejected("DBMS_LOCK returned an unexpected result")),
    }
}
