//! Finds lock holders, as far as the user's privileges allow.

use std::collections::BTreeMap;
use std::slice;

use mysql_async::Row;
use pilotman_core::backend::{Holder, Inspection, printable};
use pilotman_core::{Primitive, Result, Target};

use crate::names::LockName;
use crate::neighbours::marks;
use crate::session::MySqlSession;
use crate::statements::{self, LABELS_ATTRIBUTE, is_on, literal, number, text};
use crate::{failure, tokens};

/// The state of a lock.
pub(crate) struct LockState {
    /// The connection id of the holder's session.
    id: Option<u64>,
    holder: Option<Holder>,
    waiters: Option<usize>,
    token: Option<u64>,
    /// The number of locks that the holder's session holds, if known.
    locks_in_session: Option<u64>,
}

/// A holder whose session was told to end.
pub(crate) struct KilledHolder {
    pub(crate) holder: Holder,
    /// The session's connection id, unless the session has killed itself. The server may still be ending it.
    pub(crate) ending_id: Option<u64>,
}

/// Returns the state of each lock, with its last token. `names` isn't empty.
pub(crate) async fn find_with_tokens(
    session: &mut MySqlSession,
    names: &[LockName],
    is_checked: bool,
) -> Result<Vec<LockState>> {
    if !is_checked {
        session.rows(&statements::check_session(session.id())).await.map_err(failure::statement_error)?;
    }
    // Read the tokens first, so that a delay doesn't make the holders out of date.
    let tokens = tokens::last_of_each(session, &names.iter().map(LockName::as_str).collect::<Vec<_>>()).await;
    let states = find(session, names).await?;
    Ok(states.into_iter().zip(tokens).map(|(state, token)| LockState { token, ..state }).collect())
}

/// Returns the state of each lock, without its last token.
async fn find(session: &mut MySqlSession, names: &[LockName]) -> Result<Vec<LockState>> {
    let ids = holder_ids(session, names).await?;
    let held: Vec<_> = names.iter().zip(&ids).filter_map(|(name, id)| Some((name, (*id)?))).collect();
    let mut holders = BTreeMap::new();
    let mut counts = Vec::new();
    if !held.is_empty() {
        holders = describe_holders(session, &held.iter().map(|(_, id)| *id).collect::<Vec<_>>()).await?;
        counts = count_waiters_and_locks(session, &held).await;
    }

    let mut counts = counts.into_iter();
    let state = |id: Option<u64>| {
        let (waiters, locks_in_session) =
            if id.is_some() { counts.next().unwrap_or_default() } else { (Some(0), None) };
        let holder = id.and_then(|id| holders.get(&id).cloned());
        LockState { id, holder, waiters, token: None, locks_in_session }
    };
    Ok(ids.into_iter().map(state).collect())
}

/// Returns the connection id of the session that holds a lock.
pub(crate) async fn holder_id(session: &mut MySqlSession, name: &LockName) -> Result<Option<u64>> {
    Ok(holder_ids(session, slice::from_ref(name)).await?.pop().flatten())
}

async fn holder_ids(session: &mut MySqlSession, names: &[LockName]) -> Result<Vec<Option<u64>>> {
    let sql = statements::holder_ids(names.iter().map(|name| name.on_server(session.is_mariadb())));
    let rows = session.rows(&sql).await.map_err(failure::statement_error)?;
    Ok((0..names.len()).map(|index| number(rows.first()?, index)).collect())
}

/// Describes the sessions with these connection ids. `ids` isn't empty.
pub(crate) async fn describe_holders(session: &mut MySqlSession, ids: &[u64]) -> Result<BTreeMap<u64, Holder>> {
    let list = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    // This user may lack permission to see the sessions of others.
    let sql = format!("SELECT ID, USER, HOST FROM information_schema.PROCESSLIST WHERE ID IN ({list})");
    let sessions = session.rows(&sql).await.map_err(failure::statement_error)?;
    // A holder's labels are a connection attribute. Only the performance schema keeps such attributes, and on MariaDB
    // that schema is off by default.
    let sql = format!(
        "SELECT PROCESSLIST_ID, ATTR_VALUE FROM performance_schema.session_account_connect_attrs \
         WHERE PROCESSLIST_ID IN ({list}) AND ATTR_NAME='{LABELS_ATTRIBUTE}'"
    );
    let labels = session.rows(&sql).await.unwrap_or_default();
    let mut holders: BTreeMap<_, _> = ids.iter().map(|id| (*id, Holder::default())).collect();
    for (id, holder) in &mut holders {
        holder.owner = format!("connection {id}");
        holder.primitive = Some("mutex");
    }
    for (rows, column, label) in [(&sessions, 1, "user "), (&sessions, 2, "from "), (&labels, 1, "")] {
        for row in rows {
            if let Some(holder) = number(row, 0).and_then(|id| holders.get_mut(&id))
                && let Some(text) = text(row, column).filter(|text| !text.is_empty())
            {
                // The limit leaves room for the longest labels and host names.
                holder.owner += &format!(", {label}{}", printable(&text, 300));
            }
        }
    }
    Ok(holders)
}

/// Returns the number of waiters for each lock, and the number of locks that its holder's session holds. `held` has the
/// locks with their holders' connection ids. Both numbers come from `performance_schema`, which few users have
/// permission to read. They also need a `performance_schema` instrument that is off by default on MariaDB.
async fn count_waiters_and_locks(
    session: &mut MySqlSession,
    held: &[(&LockName, u64)],
) -> Vec<(Option<usize>, Option<u64>)> {
    const COLUMNS: usize = 3;
    let columns = |(name, id): &(&LockName, u64)| {
        let name = literal(name.on_server(session.is_mariadb()));
        // MySQL shows names in lower case, and ignores case when it compares them.
        let name = if session.is_mariadb() { name } else { format!("LOWER({name})") };
        // Compare bytes: the column's collation ignores accents, case and trailing spaces, but these can distinguish
        // locks.
        let has_name = format!("HEX(l.OBJECT_NAME)=HEX({name})");
        format!(
            "CAST(SUM({has_name} AND l.LOCK_STATUS='PENDING') AS SIGNED), \
             CAST(SUM(t.PROCESSLIST_ID={id} AND l.LOCK_STATUS='GRANTED') AS SIGNED), MAX({has_name})"
        )
    };
    let sql = format!(
        "SELECT {} \
         FROM performance_schema.metadata_locks l JOIN performance_schema.threads t ON t.THREAD_ID=l.OWNER_THREAD_ID \
         WHERE l.OBJECT_TYPE='USER LEVEL LOCK' AND {}",
        held.iter().map(columns).collect::<Vec<_>>().join(","),
        marks::is_no_mark()
    );
    let rows = session.rows(&sql).await.unwrap_or_default();

    let parse_counts = |row: &Row, first| Some((number(row, first)?, number(row, first + 1)?, is_on(row, first + 2)));
    let counts = |index| match rows.first().and_then(|row| parse_counts(row, index * COLUMNS)) {
        // The column truncates long names. If no row has this lock's full name, the number of waiters is unknown.
        Some((waiters, held, is_listed)) if held > 0 => {
            (is_listed.then(|| usize::try_from(waiters).unwrap_or(usize::MAX)), Some(held))
        }
        _ => (None, None),
    };
    (0..held.len()).map(counts).collect()
}

/// Converts a lock's state into an `Inspection`.
pub(crate) fn inspection(target: &Target, physical: String, found: LockState) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical = physical;
    inspection.holders = found.holder.into_iter().collect();
    inspection.waiters = found.waiters;
    inspection.token = found.token;
    inspection
}

/// Ends the session that holds a lock, and returns the holder with a note on how many other locks it lost. If `shown`
/// lists the holders from an earlier inspection, ends the session only if the holder is among them, and omits the note.
pub(crate) async fn end_holder(
    session: &mut MySqlSession,
    name: &LockName,
    shown: Option<Vec<Holder>>,
) -> Result<Option<KilledHolder>> {
    let Some(found) = find(session, slice::from_ref(name)).await?.pop() else { return Ok(None) };
    let (Some(id), Some(mut holder)) = (found.id, found.holder) else { return Ok(None) };
    if shown.as_ref().is_some_and(|shown| !holder.is_among(shown)) {
        return Ok(None);
    }
    holder.owner = match found.locks_in_session {
        _ if shown.is_some() => holder.owner,
        Some(1) => holder.owner,
        Some(2) => format!("{}, with 1 other lock that ended too", holder.owner),
        Some(held) => format!("{}, with {} other locks that ended too", holder.owner, held - 1),
        None => format!("{}, with any other locks of its session", holder.owner),
    };
    let is_own_session = id == session.id();
    // Check the holder again: it may have released the lock meanwhile.
    let sql =
        format!("KILL CONNECTION IF(IS_USED_LOCK({})={id},{id},0)", literal(name.on_server(session.is_mariadb())));
    match session.rows(&sql).await {
        // A session that kills itself always gets an error.
        _ if is_own_session => session.mark_lost(),
        Ok(_) => {}
        // 1094: no such connection. 1095: this user lacks permission to kill it.
        Err(error) if failure::code(&error) == Some(1094) => return Ok(None),
        Err(error) if failure::code(&error) == Some(1095) => {
            return Err(failure::statement_error(error).with_advice(
                "log in as the holder's user, or grant CONNECTION_ADMIN (MariaDB: CONNECTION ADMIN; older servers: \
                 SUPER); if the holder has SYSTEM_USER, grant that too",
            ));
        }
        Err(error) => return Err(failure::statement_error(error)),
    }
    Ok(Some(KilledHolder { holder, ending_id: (!is_own_session).then_some(id) }))
}

/// Checks that the server answers.
pub(crate) async fn check(session: &mut MySqlSession) -> Result<()> {
    session.rows("SELECT 1").await.map(drop).map_err(failure::statement_error)
}

/// Returns why a primitive is not supported, or `None` if it is.
pub(crate) fn unsupported_reason(primitive: Primitive) -> Option<&'static str> {
    match primitive {
        Primitive::Mutex => None,
        Primitive::Read | Primitive::Write | Primitive::UpgradeableRead => Some(
            "GET_LOCK has only exclusive locks: a writer would have to acquire a name for each reader, and readers \
             that are counted in a table stay there after a crash",
        ),
        Primitive::Permit(_) => Some(
            "a session waits for one GET_LOCK name at a time, so a waiter could sleep on a taken permit while another \
             one is free",
        ),
    }
}
