//! Finds lock holders, as far as the login's permissions allow.
//!
//! A *resource* is the server's name for a lock. The view `sys.dm_tran_locks` shows only its first 32 characters.

use std::collections::{BTreeMap, BTreeSet};

use pilotman_core::backend::{BackendError, Effect, Holder, Inspection};
use pilotman_core::{Error, NameRule, Primitive, Result, Target};

use crate::driver::{Row, Value};
use crate::failure::{self, Failure, printable};
use crate::names::{self, ELLIPSIS, Naming, Resource, VISIBLE_UNITS};
use crate::session::MsSqlSession;
use crate::statements::{LOCKS, TEST, count_permits, kill};
use crate::tokens;

/// The error for an unknown session id.
const NO_SUCH_SESSION: u32 = 6106;
pub(crate) const KILL_ADVICE: &str = "to end other clients' sessions, grant the login ALTER ANY CONNECTION (Azure SQL \
     Database: KILL DATABASE CONNECTION)";
/// The permissions that let a login see who holds a lock, as named in the advice of error messages.
pub(crate) const VIEW_PERMISSIONS: &str = "VIEW SERVER STATE (SQL Server 2022 and later: VIEW SERVER PERFORMANCE \
     STATE; Azure SQL Database: VIEW DATABASE STATE, or the role ##MS_ServerStateReader## in small \
     databases and elastic pools)";
/// A lock's description begins with the id of its database principal. This backend uses the principal `public`, whose
/// id is 0. The same resource with another principal is a different lock.
const PUBLIC_PRINCIPAL: &str = "0:";

/// The kinds of lock that can share a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Mutex,
    ReadWrite,
    Semaphore,
}

impl Kind {
    fn of(primitive: Primitive) -> Self {
        match primitive {
            Primitive::Mutex => Self::Mutex,
            Primitive::Permit(_) => Self::Semaphore,
            _ => Self::ReadWrite,
        }
    }

    /// Returns the primitive of a hold with this `request_mode`.
    fn primitive(self, mode: &str) -> &'static str {
        match (self, mode) {
            (Self::Mutex, _) => "mutex",
            (Self::Semaphore, _) => "permit",
            (Self::ReadWrite, "S") => "read",
            // Other backends write `upgradeable_read`, but this spelling is part of the released JSON output.
            (Self::ReadWrite, "U") => "upgradeable read",
            (Self::ReadWrite, _) => "write",
        }
    }
}

/// The resources that a name maps to.
#[derive(Debug, Clone)]
pub(crate) struct Resources {
    target: (Kind, Resource),
    /// Locks of other kinds with the same name. They are shown, but never force-released.
    others: Vec<(Kind, Resource)>,
}

/// Returns all resources of a target's name.
pub(crate) fn resources(target: &Target, naming: &Naming) -> Result<Resources> {
    let own = naming.resource(target)?;
    let mut others = Vec::new();
    if !target.name.is_physical() {
        for primitive in [Primitive::Mutex, Primitive::Read, Primitive::Permit(std::num::NonZeroU32::MIN)] {
            // With `names=exact`, the name may be too long for a mutex, in which case no such mutex exists.
            let Ok(resource) = naming.resource(&Target { name: target.name.clone(), primitive }) else { continue };
            if resource != own && others.iter().all(|(_, other)| *other != resource) {
                others.push((Kind::of(primitive), resource));
            }
        }
    }
    Ok(Resources { target: (Kind::of(target.primitive), own), others })
}

/// Returns the part of a resource that the server's views show.
fn visible_prefix(resource: &str) -> String {
    let units: Vec<u16> = resource.encode_utf16().take(VISIBLE_UNITS).collect();
    String::from_utf16_lossy(&units)
}

/// Returns the resource in a description such as `0:[name]:(1a2b3c4d)`.
fn resource_in_description(description: &str) -> &str {
    let inner = description.split_once('[').map_or(description, |(_, rest)| rest);
    inner.rfind("]:(").map_or(inner, |end| &inner[..end])
}

/// A row of `sys.dm_tran_locks`.
#[derive(Debug, Clone)]
struct LockRow {
    session: i32,
    mode: String,
    granted: bool,
    /// Whether the lock is held while the session waits for a stronger mode.
    is_converting: bool,
    /// The server's `resource_description`: the principal, the truncated resource, and a hash of the whole resource.
    description: String,
    /// The truncated resource, taken from the description.
    resource: String,
    /// The text that identifies the session to the user.
    owner: String,
    login_time: String,
}

/// Returns `None` if the row is invalid or belongs to another principal.
fn parse_row(row: &Row) -> Option<LockRow> {
    let text = |column: usize| row.get(column).and_then(Value::text).map(str::trim).filter(|text| !text.is_empty());
    let session = i32::try_from(row.first()?.number()?).ok()?;
    let description = text(3)?;
    if !description.starts_with(PUBLIC_PRINCIPAL) {
        return None;
    }
    let mut owner = format!("session {session}");
    // The server reuses session ids at once, so only the login time distinguishes two runs of one job.
    for (column, label) in [(4, ""), (5, "from "), (6, "login "), (7, "connected ")] {
        if let Some(text) = text(column) {
            owner += &format!(", {label}{}", printable(&text.chars().take(100).collect::<String>()));
        }
    }
    Some(LockRow {
        session,
        mode: text(1)?.to_owned(),
        // A lock that waits for a conversion to a stronger mode is still held.
        granted: text(2)? != "WAIT",
        is_converting: text(2)? == "CONVERT",
        description: description.to_owned(),
        resource: resource_in_description(description).to_owned(),
        owner,
        login_time: text(7).unwrap_or_default().to_owned(),
    })
}

impl LockRow {
    /// Returns the hash suffix that makes the description unique.
    fn hash(&self) -> &str {
        self.description.rfind("]:(").map_or(&self.description, |at| &self.description[at..])
    }

    fn key(&self) -> (i32, String) {
        (self.session, self.description.clone())
    }

    fn holder(&self, kind: Option<Kind>) -> Holder {
        let mut holder = Holder::default();
        holder.owner.clone_from(&self.owner);
        holder.primitive = kind.map(|kind| kind.primitive(&self.mode));
        holder
    }

    /// Returns the parameters of [`kill`].
    fn kill_parameters(&self) -> [Value; 2] {
        [self.hash().into(), self.login_time.as_str().into()]
    }
}

/// Returns whether the server would grant a resource in this mode to another session.
async fn is_grantable(session: &mut MsSqlSession, resource: &str, mode: &str) -> Result<bool> {
    // `APPLOCK_TEST` ignores the session's own holds.
    if session.held.contains(resource) {
        return Ok(false);
    }
    Ok(session.query_number(TEST, &[resource.into(), mode.into()]).await? == 1)
}

/// Returns whether the login may see who holds a lock. Reading the view is the only reliable check.
pub(crate) async fn can_view_locks(session: &mut MsSqlSession) -> Result<bool> {
    match lock_rows(session).await {
        Err(failure) if !failure.is_denied() => Err(failure::statement_error(failure)),
        rows => Ok(rows.is_ok()),
    }
}

async fn lock_rows(session: &mut MsSqlSession) -> Result<Vec<LockRow>, Failure> {
    let mut all: Vec<LockRow> = session.rows(LOCKS, &[]).await?.iter().filter_map(parse_row).collect();
    // A session that is upgrading its lock may have two rows, but is one holder.
    let held: BTreeSet<_> = all.iter().filter(|row| row.granted && !row.is_converting).map(LockRow::key).collect();
    all.retain(|row| !(row.is_converting && held.contains(&row.key())));
    Ok(all)
}

/// Returns the rows of a resource, and whether they are ambiguous. The view truncates resources, so some of the rows
/// might belong to another lock.
async fn rows_of<'a>(
    session: &mut MsSqlSession,
    all: &'a [LockRow],
    resource: &Resource,
) -> Result<(Vec<&'a LockRow>, bool)> {
    let prefix = visible_prefix(&resource.name);
    let is_semaphore = resource.gate.is_some();
    // Only a permit has a suffix: its number, which the view may have cut off in part or entirely.
    let is_valid_suffix = |rest: &str| rest.bytes().all(|byte| is_semaphore && byte.is_ascii_digit());
    let rows: Vec<_> =
        all.iter().filter(|row| row.resource.strip_prefix(&prefix).is_some_and(is_valid_suffix)).collect();
    if rows.is_empty() || is_semaphore || resource.name.encode_utf16().count() < VISIBLE_UNITS {
        return Ok((rows, false));
    }
    // If the resource is free, the rows belong to other locks.
    if is_grantable(session, &resource.name, "Exclusive").await? {
        return Ok((Vec::new(), false));
    }
    let is_ambiguous = rows.iter().any(|row| row.description != rows[0].description);
    Ok((rows, is_ambiguous))
}

/// Counts holders by probing the lock, for a login that lacks permission to view locks. All readers of a lock count as
/// one holder.
async fn anonymous_holders(session: &mut MsSqlSession, kind: Kind, resource: &str) -> Result<Vec<Holder>> {
    let count = match kind {
        Kind::Semaphore => session.query_number(&count_permits(), &[resource.into()]).await?,
        _ => (!is_grantable(session, resource, "Exclusive").await?).into(),
    };
    let is_shared = kind == Kind::ReadWrite && count > 0 && is_grantable(session, resource, "Shared").await?;
    let mut holder = Holder::default();
    holder.owner = format!("unknown (to see the holder, grant {VIEW_PERMISSIONS})");
    holder.is_anonymous = true;
    holder.primitive = Some(kind.primitive(if is_shared { "S" } else { "X" }));
    Ok(vec![holder; u16::try_from(count).unwrap_or(u16::MAX).into()])
}

/// Returns the holders of a name.
pub(crate) async fn inspect(session: &mut MsSqlSession, target: &Target, resources: &Resources) -> Result<Inspection> {
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical = resources.target.1.name.to_string();
    let resources = std::iter::once(&resources.target).chain(&resources.others);
    match lock_rows(session).await {
        Ok(all) => {
            let mut waiters = 0;
            for (kind, resource) in resources {
                let (rows, is_ambiguous) = rows_of(session, &all, resource).await?;
                waiters += match resource.gate.as_deref().map(visible_prefix) {
                    // A semaphore's waiters queue at a separate lock, the gate. The gate's holder is a waiter too.
                    Some(gate) => all.iter().filter(|row| row.resource == gate).count(),
                    None => rows.iter().filter(|row| !row.granted).count(),
                };
                for row in rows.iter().filter(|row| row.granted) {
                    let mut holder = row.holder(Some(*kind));
                    if is_ambiguous {
                        holder.owner += " (may hold another lock that begins with the same 32 characters)";
                    }
                    inspection.holders.push(holder);
                }
            }
            inspection.waiters = Some(waiters);
        }
        Err(failure) if failure.is_denied() => {
            for (kind, resource) in resources {
                inspection.holders.extend(anonymous_holders(session, *kind, &resource.name).await?);
            }
        }
        Err(failure) => return Err(failure::statement_error(failure)),
    }
    let sequence = session.mssql().quoted_sequence();
    // Show no token if the sequence doesn't exist or isn't visible.
    inspection.token = tokens::settings(session, &sequence).await.ok().flatten().and_then(|settings| settings.last);
    Ok(inspection)
}

/// Returns `false` if a mutex or a reader-writer lock is free, with one request.
pub(crate) async fn may_be_held(session: &mut MsSqlSession, resource: &Resource) -> Result<bool> {
    let is_semaphore = resource.gate.is_some();
    Ok(is_semaphore || !is_grantable(session, &resource.name, "Exclusive").await?)
}

/// Returns all application locks of the database, with the visible part of their resources.
pub(crate) async fn list(session: &mut MsSqlSession) -> Result<Vec<Inspection>> {
    let all = lock_rows(session).await.map_err(|failure| {
        failure::statement_error(failure).with_advice(format!("to list locks, grant {VIEW_PERMISSIONS}"))
    })?;
    let Naming { rule, prefix, .. } = session.mssql().naming.clone();
    // Group by description too, because only its hash distinguishes long resources with the same first characters.
    let mut locks: BTreeMap<(String, String), Vec<LockRow>> = BTreeMap::new();
    for row in all {
        locks.entry((row.resource.clone(), row.description.clone())).or_default().push(row);
    }
    let mut listed = Vec::new();
    for ((resource, _), rows) in locks {
        let mut inspection = Inspection::default();
        // A resource of this length may be truncated.
        let is_whole = resource.encode_utf16().count() < VISIBLE_UNITS;
        inspection.name = resource
            .strip_prefix(&prefix)
            .filter(|name| rule != NameRule::Strict && is_whole && !name.is_empty())
            .map(str::to_owned);
        // If nobody holds the visible text, it is only the beginning of a name. With `Strict`, all names are hashes,
        // and asking would cost a round trip for every lock.
        let is_hash = !is_whole
            && names::looks_hashed(&resource)
            && (rule == NameRule::Strict || !is_grantable(session, &resource, "Exclusive").await?);
        inspection.physical = if is_whole || is_hash { resource } else { format!("{resource}{ELLIPSIS}") };
        inspection.holders = rows.iter().filter(|row| row.granted).map(|row| row.holder(None)).collect();
        inspection.waiters = Some(rows.iter().filter(|row| !row.granted).count());
        listed.push(inspection);
    }
    Ok(listed)
}

/// Ends the sessions that hold the target, and returns their holds. If `only` is set, ends just the holders that it
/// lists, and returns them as [`inspect`] showed them. Without `only`, each `owner` text also says how many other locks
/// the session lost.
pub(crate) async fn end_holders(
    session: &mut MsSqlSession,
    resources: &Resources,
    only: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    let all = lock_rows(session).await.map_err(|failure| {
        failure::statement_error(failure).with_advice(format!("to see who holds a lock, grant {VIEW_PERMISSIONS}"))
    })?;
    let (kind, resource) = &resources.target;
    let (rows, is_ambiguous) = rows_of(session, &all, resource).await?;
    if is_ambiguous {
        return Err(Error::misconfigured(
            "can't identify the holder: several locks begin with the same 32 characters, and the server shows only those",
        )
        .with_advice("use names=strict for shorter resources, or end the right session with KILL"));
    }
    let mut ended = BTreeSet::new();
    let mut holders = Vec::new();
    let mut last_failure = None;
    for row in rows.into_iter().filter(|row| row.granted) {
        let mut holder = row.holder(Some(*kind));
        if only.is_some_and(|only| !holder.is_among(only)) {
            continue;
        }
        if !ended.contains(&row.session) {
            match end_session(session, row).await {
                Ok(true) => ended.insert(row.session),
                Ok(false) => continue,
                Err(failure) => {
                    if last_failure.insert((row.session, failure)).1.ends_session() {
                        break;
                    }
                    continue;
                }
            };
        }
        let others = all.iter().filter(|other| other.granted && other.session == row.session).count() - 1;
        if only.is_none() && others > 0 {
            let noun = if others == 1 { "lock" } else { "locks" };
            holder.owner += &format!(", with {others} other {noun} that ended too");
        }
        holders.push(holder);
    }
    let ended: Vec<_> = ended.iter().map(|session| format!("session {session}")).collect();
    match last_failure {
        None => Ok(holders),
        Some((_, failure)) if ended.is_empty() => Err(failure::statement_error(failure).with_advice(KILL_ADVICE)),
        // Despite the failure, report the sessions that were ended.
        Some((session, failure)) => Err(Error::unavailable(format!(
            "can't end session {session} ({failure}), after ending {}",
            ended.join(", ")
        ))
        .with_advice(KILL_ADVICE)
        .with_effect(Effect::Unknown)),
    }
}

/// Ends the session of a row. Returns `false` if that session no longer holds the lock.
async fn end_session(session: &mut MsSqlSession, row: &LockRow) -> Result<bool, Failure> {
    // A session can't kill itself, so mark it as lost, which makes the pool close it.
    if row.session == session.identity().id {
        session.mark_lost();
        return Ok(true);
    }
    match session.rows(&kill(row.session), &row.kill_parameters()).await {
        Err(failure) if failure.number() == Some(NO_SUCH_SESSION) => Ok(false),
        rows => rows.map(|rows| !rows.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use pilotman_testkit_mssql::StandIn;

    use super::*;
    use crate::testing::{acquire, connection};
    use crate::wire;

    /// By the time of the `KILL`, the server may have reused the session id.
    #[tokio::test]
    async fn session_without_the_lock_is_not_ended() {
        let server = StandIn::start().unwrap();
        let mut other = connection(&server).await;
        let other_id = server.sessions()[0].id;
        let mut admin = connection(&server).await;
        let parameters = |locks: Vec<Row>| super::parse_row(&locks[0]).unwrap().kill_parameters();
        acquire(&mut other, "n").await;
        let hold_n = parameters(wire::rows(&mut admin, LOCKS, &[]).await.unwrap());
        acquire(&mut admin, "m").await;
        let release_arguments = [("@Resource", "n".into()), ("@LockOwner", "Session".into())];
        wire::call(&mut other, crate::statements::RELEASE, &release_arguments).await.unwrap();
        let hold_m = parameters(wire::rows(&mut admin, LOCKS, &[]).await.unwrap());
        assert_ne!(hold_n[0], hold_m[0]);
        wire::rows(&mut admin, &kill(other_id), &hold_n).await.unwrap();
        assert!(server.sessions().iter().any(|session| session.id == other_id), "a session without the lock was ended");
        acquire(&mut other, "o").await;
        wire::rows(&mut admin, &kill(other_id), &hold_n).await.unwrap();
        assert!(
            server.sessions().iter().any(|session| session.id == other_id),
            "a session with another lock was ended"
        );
        acquire(&mut other, "n").await;
        let other_login = [hold_n[0].clone(), hold_m[1].clone()];
        assert!(wire::rows(&mut admin, &kill(other_id), &other_login).await.unwrap().is_empty());
        assert_eq!(wire::rows(&mut admin, &kill(other_id), &hold_n).await.unwrap().len(), 1);
        drop(admin);
        assert!(server.wait_until(std::time::Duration::from_secs(30), |server| server.locks().is_empty()));
        assert!(wire::rows(&mut other, "SELECT 1", &[]).await.is_err());
        assert_eq!(server.unknown_statements(), Vec::<String>::new());
    }

    #[test]
    fn resource_is_read_from_its_description() {
        for (description, resource) in
            [("0:[a]:(12ab34cd)", "a"), ("0:[a]:(b]:(c)]:(12ab34cd)", "a]:(b]:(c)"), ("odd", "odd"), ("", "")]
        {
            assert_eq!(resource_in_description(description), resource);
        }
    }

    #[test]
    fn invalid_rows_are_ignored() {
        let text = |text: &str| Value::Text(text.to_owned());
        let row = |session: Value| {
            vec![session, text("X"), text("GRANT"), text("0:[a]:(1)"), Value::Null, text("host"), text("")]
        };
        let found = super::parse_row(&row(Value::BigInt(7))).unwrap();
        assert_eq!((found.session, found.granted, found.owner.as_str()), (7, true, "session 7, from host"));
        let mut other_principal = row(Value::BigInt(7));
        other_principal[3] = text("1:[a]:(1)");
        assert!(super::parse_row(&other_principal).is_none(), "a lock of dbo was accepted");
        for bad in [row(Value::Null), row(Value::BigInt(i64::MAX)), vec![], vec![Value::BigInt(1)]] {
            assert!(super::parse_row(&bad).is_none());
        }
    }
}
