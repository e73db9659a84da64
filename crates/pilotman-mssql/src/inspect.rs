//! Finds lock holders, as far as the login's permissions allow.

use std::collections::{BTreeMap, BTreeSet};

use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::{Error, NameRule, Primitive, Result, Target};

use crate::driver::{Row, Value};
use crate::failure::{self, Failure, shown};
use crate::names::{self, Naming, Resource, VISIBLE_UNITS};
use crate::session::MsSqlSession;
use crate::statements::{LOCKS, TEST, kill};
use crate::tokens;

/// The error for an unknown session id.
const NO_SUCH_SESSION: u32 = 6106;
const KILL_ADVICE: &str =
    "to end sessions of others, grant the login ALTER ANY CONNECTION (Azure SQL: KILL DATABASE CONNECTION)";
/// The permission to see who holds a lock.
pub(crate) const VIEW_PERMISSIONS: &str =
    "VIEW SERVER STATE (SQL Server 2022 and later: VIEW SERVER PERFORMANCE STATE; Azure SQL: VIEW DATABASE STATE)";
/// Descriptions of this backend's locks begin with their principal, `public`. The same resource with another principal
/// is a different lock.
const PUBLIC: &str = "0:";

/// The resources that a name maps to, each with its primitive. A semaphore is represented by its gate and the common
/// prefix of its permits.
#[derive(Debug, Clone)]
pub(crate) struct Resources {
    kinds: Vec<(&'static str, String, bool)>,
    gate: String,
    physical: String,
}

/// Returns all resources of a target's name.
pub(crate) fn resources(target: &Target, naming: &Naming) -> Result<Resources> {
    let of = |primitive| naming.resource(&Target { name: target.name.clone(), primitive });
    if target.name.is_physical() {
        let Resource { name, gate } = naming.resource(target)?;
        let kind = match target.primitive {
            Primitive::Mutex => "mutex",
            Primitive::Permit(_) => "permit",
            _ => "rw",
        };
        let kinds = vec![(kind, name.to_string(), gate.is_some())];
        return Ok(Resources {
            kinds,
            gate: gate.as_deref().unwrap_or_default().to_owned(),
            physical: name.to_string(),
        });
    }
    let mut kinds = vec![("mutex", of(Primitive::Mutex)?.name.to_string(), false)];
    if !naming.dotnet_rw {
        kinds.push(("rw", of(Primitive::Read)?.name.to_string(), false));
    }
    let semaphore = of(Primitive::Permit(std::num::NonZeroU32::MIN))?;
    kinds.push(("permit", semaphore.name.to_string(), true));
    let gate = semaphore.gate.as_deref().unwrap_or_default().to_owned();
    Ok(Resources { kinds, gate, physical: naming.resource(target)?.name.to_string() })
}

/// Returns the part of a resource that the server's views show.
fn visible(resource: &str) -> String {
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
    converts: bool,
    /// The resource as the server shows it, with a hash that makes it unique.
    description: String,
    resource: String,
    owner: String,
}

/// Returns `None` if the row is invalid or belongs to another principal.
fn parse_row(row: &Row) -> Option<LockRow> {
    let text = |at: usize| row.get(at).and_then(Value::text).map(str::trim).filter(|text| !text.is_empty());
    let session = i32::try_from(row.first()?.number()?).ok()?;
    let description = row.get(3)?.text()?;
    if !description.starts_with(PUBLIC) {
        return None;
    }
    let mut owner = format!("session {session}");
    // The server reuses session ids at once, so only the login time distinguishes two runs of one job.
    for (at, what) in [(4, ""), (5, "from "), (6, "login "), (7, "connected ")] {
        if let Some(text) = text(at) {
            owner += &format!(", {what}{}", shown(&text.chars().take(100).collect::<String>()));
        }
    }
    Some(LockRow {
        session,
        mode: text(1)?.to_owned(),
        // A lock that waits for a conversion is still held.
        granted: text(2)? != "WAIT",
        converts: text(2)? == "CONVERT",
        description: description.to_owned(),
        resource: resource_in_description(description).to_owned(),
        owner,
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

    fn holder(&self, kind: Option<&'static str>) -> Holder {
        let mut holder = Holder::default();
        holder.owner.clone_from(&self.owner);
        holder.primitive = match (kind, self.mode.as_str()) {
            (Some("rw"), "S") => Some("read"),
            (Some("rw"), "U") => Some("upgradeable read"),
            (Some("rw"), _) => Some("write"),
            (kind, _) => kind,
        };
        holder
    }
}

/// Removes rows of other locks whose names share a prefix, if possible: the views truncate long resources. Returns
/// whether some rows may belong to another lock.
async fn remove_other_locks(
    session: &mut MsSqlSession,
    rows: &mut Vec<(Option<&'static str>, LockRow)>,
    resources: &Resources,
) -> Result<bool, Failure> {
    let mut is_ambiguous = false;
    for (kind, resource, is_semaphore) in &resources.kinds {
        if *is_semaphore || resource.encode_utf16().count() <= VISIBLE_UNITS {
            continue;
        }
        let matches_kind = |row: &(Option<&'static str>, LockRow)| row.0 == Some(*kind);
        let shown: BTreeSet<_> =
            rows.iter().filter(|row| matches_kind(row)).map(|(_, found)| &found.description).collect();
        if shown.is_empty() {
            continue;
        }
        // If the resource is free, the rows belong to other locks.
        let is_free =
            session.value(TEST, &[resource.as_str().into()]).await?.as_ref().and_then(Value::number) == Some(1);
        match is_free {
            true => rows.retain(|row| !matches_kind(row)),
            false => is_ambiguous |= shown.len() > 1,
        }
    }
    Ok(is_ambiguous)
}

/// Returns whether the login may see who holds a lock. Reading the view is the only reliable check.
pub(crate) async fn can_view_locks(session: &mut MsSqlSession) -> bool {
    all(session).await.is_ok()
}

async fn all(session: &mut MsSqlSession) -> Result<Vec<LockRow>, Failure> {
    let mut all: Vec<LockRow> = session.rows(LOCKS, &[]).await?.iter().filter_map(parse_row).collect();
    // A session that converts its lock may have two rows, but is one holder.
    let held: BTreeSet<_> = all.iter().filter(|found| found.granted && !found.converts).map(LockRow::key).collect();
    let is_duplicate: Vec<bool> = all.iter().map(|found| found.converts && held.contains(&found.key())).collect();
    let mut is_duplicate = is_duplicate.into_iter();
    all.retain(|_| is_duplicate.next() != Some(true));
    Ok(all)
}

/// Returns the rows of these resources.
fn rows_of(all: Vec<LockRow>, resources: &Resources) -> Vec<(Option<&'static str>, LockRow)> {
    let kind_of = |found: &LockRow| {
        resources.kinds.iter().find_map(|(kind, resource, is_semaphore)| {
            let is_match = match is_semaphore {
                // The view may have truncated the permit's number.
                true => {
                    let start = visible(resource);
                    found.resource.strip_prefix(&start).is_some_and(|rest| rest.bytes().all(|b| b.is_ascii_digit()))
                }
                false => found.resource == visible(resource),
            };
            is_match.then_some(*kind)
        })
    };
    let gate = visible(&resources.gate);
    all.into_iter()
        .filter_map(|found| match kind_of(&found) {
            Some(kind) => Some((Some(kind), found)),
            None if found.resource == gate => Some((None, found)),
            None => None,
        })
        .collect()
}

/// Returns the holders of a name.
pub(crate) async fn inspect(session: &mut MsSqlSession, target: &Target, resources: &Resources) -> Result<Inspection> {
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical.clone_from(&resources.physical);
    match all(session).await {
        Ok(all) => {
            let (mut waiters, mut gate_waiters) = (0, 0);
            let mut rows = rows_of(all, resources);
            let is_ambiguous =
                remove_other_locks(session, &mut rows, resources).await.map_err(failure::statement_error)?;
            for (kind, mut found) in rows {
                if is_ambiguous {
                    found.owner += " (of this lock, or of another one that begins with the same 32 characters)";
                }
                match kind {
                    // Sessions that hold or await the gate are waiting for a permit.
                    None => gate_waiters += 1,
                    Some("permit") if !found.granted => {}
                    Some(_) if !found.granted => waiters += 1,
                    kind => inspection.holders.push(found.holder(kind)),
                }
            }
            inspection.waiters = Some(waiters + gate_waiters);
        }
        Err(failure) if failure.is_denied() => {
            for (kind, resource, is_semaphore) in &resources.kinds {
                // The number of permits is unknown.
                let answer = match is_semaphore {
                    true => None,
                    false => {
                        session.value(TEST, &[resource.as_str().into()]).await.map_err(failure::statement_error)?
                    }
                };
                if answer.as_ref().and_then(Value::number) == Some(0) {
                    let mut holder = Holder::default();
                    holder.owner = format!("unknown (to see the holder, grant {VIEW_PERMISSIONS})");
                    holder.primitive = Some(if *kind == "rw" { "write" } else { *kind });
                    inspection.holders.push(holder);
                }
            }
        }
        Err(failure) => return Err(failure::statement_error(failure)),
    }
    let sequence = session.mssql().quoted_sequence();
    // Show no token if the sequence doesn't exist or isn't visible.
    inspection.token = tokens::settings(session, &sequence).await.ok().flatten().and_then(|settings| settings.last);
    Ok(inspection)
}

/// Returns all application locks of the database, with the visible part of their resources.
pub(crate) async fn list(session: &mut MsSqlSession, rule: NameRule) -> Result<Vec<Inspection>> {
    let all = all(session).await.map_err(|failure| {
        failure::statement_error(failure).with_advice(format!("to list locks, grant {VIEW_PERMISSIONS}"))
    })?;
    let mut locks: BTreeMap<String, Vec<LockRow>> = BTreeMap::new();
    for found in all {
        locks.entry(found.resource.clone()).or_default().push(found);
    }
    let of = |(resource, found): (String, Vec<LockRow>)| {
        let mut inspection = Inspection::default();
        // A resource of this length may be truncated.
        let is_whole = resource.encode_utf16().count() < VISIBLE_UNITS;
        inspection.name = (rule != NameRule::Strict && is_whole).then(|| resource.clone());
        inspection.physical = names::shown(&resource);
        inspection.holders = found.iter().filter(|found| found.granted).map(|found| found.holder(None)).collect();
        inspection.waiters = Some(found.iter().filter(|found| !found.granted).count());
        inspection
    };
    Ok(locks.into_iter().map(of).collect())
}

/// Ends the sessions that hold one of these resources. Returns the holders, with the number of other locks that they
/// lost.
pub(crate) async fn end_holders(session: &mut MsSqlSession, resources: &Resources) -> Result<Vec<Holder>> {
    let all = all(session).await.map_err(|failure| {
        failure::statement_error(failure).with_advice(format!("to see who holds a lock, grant {VIEW_PERMISSIONS}"))
    })?;
    let mut rows = rows_of(all.clone(), resources);
    if remove_other_locks(session, &mut rows, resources).await.map_err(failure::statement_error)? {
        return Err(Error::misconfigured(
            "several locks begin with the same 32 characters, and the server shows no more, so the holder of this one is unknown",
        )
        .with_advice("use names=strict for shorter resources, or end the right session with KILL")
        .no_effect(true));
    }
    let mut asked: Vec<i32> = Vec::new();
    let mut ended: Vec<String> = Vec::new();
    let mut failed = None;
    let mut holders = Vec::new();
    for (kind, found) in rows {
        if !found.granted || kind.is_none() || found.session == session.identity().id {
            continue;
        }
        let others = all.iter().filter(|other| other.granted && other.session == found.session).count() - 1;
        let mut holder = found.holder(kind);
        if others > 0 {
            holder.owner = format!("{}, with {others} other locks that ended too", holder.owner);
        }
        holders.push(holder);
        if asked.contains(&found.session) {
            continue;
        }
        asked.push(found.session);
        match session.rows(&kill(found.session), &[found.hash().into()]).await {
            Ok(_) => ended.push(format!("session {}", found.session)),
            // The session has already ended.
            Err(failure) if failure.number() == Some(NO_SUCH_SESSION) => {}
            Err(failure) => {
                let ends_session = failure.ends_session();
                failed = Some((found.session, failure));
                if ends_session {
                    break;
                }
            }
        }
    }
    match failed {
        None => Ok(holders),
        Some((_, failure)) if ended.is_empty() => Err(failure::statement_error(failure).with_advice(KILL_ADVICE)),
        // Despite the failure, report the sessions that were ended.
        Some((session, failure)) => Err(Error::unavailable(format!(
            "can't end session {session} ({failure}), after ending {}",
            ended.join(", ")
        ))
        .with_advice(KILL_ADVICE)
        .no_effect(false)),
    }
}

#[cfg(test)]
mod tests {
    use pilotman_testkit_mssql::StandIn;

    use super::*;
    use crate::testing::{connection, get};
    use crate::wire;

    /// The session id may belong to a new session by now.
    #[tokio::test]
    async fn session_without_the_lock_is_not_ended() {
        let server = StandIn::start().unwrap();
        let mut other = connection(&server).await;
        let number = server.sessions()[0].id;
        let mut admin = connection(&server).await;
        let hash = |locks: Vec<Row>| super::parse_row(&locks[0]).unwrap().hash().to_owned();
        get(&mut other, "n").await;
        let hash_n = hash(wire::rows(&mut admin, LOCKS, &[]).await.unwrap());
        get(&mut admin, "m").await;
        let free = [("@Resource", "n".into()), ("@LockOwner", "Session".into())];
        wire::call(&mut other, crate::statements::RELEASE, &free).await.unwrap();
        let hash_m = hash(wire::rows(&mut admin, LOCKS, &[]).await.unwrap());
        assert_ne!(hash_n, hash_m);
        wire::rows(&mut admin, &kill(number), &[hash_n.as_str().into()]).await.unwrap();
        assert!(server.sessions().iter().any(|session| session.id == number), "a session without the lock was ended");
        get(&mut other, "o").await;
        wire::rows(&mut admin, &kill(number), &[hash_n.as_str().into()]).await.unwrap();
        assert!(server.sessions().iter().any(|session| session.id == number), "a session with another lock was ended");
        get(&mut other, "n").await;
        wire::rows(&mut admin, &kill(number), &[hash_n.as_str().into()]).await.unwrap();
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
        let found = super::parse_row(&row(Value::Big(7))).unwrap();
        assert_eq!((found.session, found.granted, found.owner.as_str()), (7, true, "session 7, from host"));
        let mut of_another = row(Value::Big(7));
        of_another[3] = text("1:[a]:(1)");
        assert!(super::parse_row(&of_another).is_none(), "a lock of dbo was accepted");
        for bad in [row(Value::Null), row(Value::Big(i64::MAX)), vec![], vec![Value::Big(1)]] {
            assert!(super::parse_row(&bad).is_none());
        }
    }
}
