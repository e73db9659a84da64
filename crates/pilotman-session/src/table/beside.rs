//! Refuses a session lock whose name somebody holds on the lock table. The two kinds of locks don't exclude each other,
//! so a URL that has lost its `scope=lease` would give the lock a second holder.
//!
//! The login finds out whether the table exists. If it does, the client reads one row after its first grant. A read
//! before the attempt would also refuse a client that only has to wait, behind a holder of both kinds of locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, BoxFuture, DirectBackend, Finding, Grant, Inspection, Neighbour, Outcome, RecordKey, RecordKind, Severity,
};
use pilotman_core::unstable::logs;
use pilotman_core::{Name, Primitive, Result, Target};
use pilotman_store::Family;
use pilotman_store::unstable::unexpired_holders;

use super::{Dialect, key};
use crate::client::Rows;
use crate::record_table::RecordTable;
use crate::{Driver, Session, Sessions};

/// The time limit for reading one row. Only MySQL waits this long for a locked table.
const READ_TIMEOUT: Duration = Duration::from_millis(250);
/// How long `doctor` may search the table.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many held locks `doctor` looks at.
const SEARCH_ROWS: usize = 20;
/// Part of each record that has no hold.
const NO_HOLDS: &str = r#""holds":[]"#;

/// What a client with session locks knows about the lock table of its database.
#[derive(Debug, Default)]
pub struct TableCheck {
    is_wanted: bool,
    has_table: AtomicBool,
    has_passed: AtomicBool,
    has_refused: AtomicBool,
}

impl TableCheck {
    /// A client that has chosen its scope means it, and is never checked.
    pub fn new(has_chosen_scope: bool) -> Arc<Self> {
        Arc::new(Self { is_wanted: !has_chosen_scope, ..Self::default() })
    }

    /// Returns whether a login should look for the table.
    pub fn needs_probe(&self) -> bool {
        self.is_wanted && !self.has_table()
    }

    /// Records that a login has found the table.
    pub fn note_table(&self) {
        self.has_table.store(self.is_wanted, Ordering::Relaxed);
    }

    fn has_table(&self) -> bool {
        self.has_table.load(Ordering::Relaxed)
    }

    /// After a refusal, every grant is checked. Otherwise a grant of another name would let the refused one through.
    fn is_due(&self) -> bool {
        self.has_table() && (self.has_refused.load(Ordering::Relaxed) || !self.has_passed.load(Ordering::Relaxed))
    }
}

/// A driver whose database may have a lock table under the default name.
pub trait BesideTable: Driver<Session: RecordTable> {
    /// The dialect of that table.
    const DIALECT: &'static Dialect;

    /// Returns the client's state.
    fn table_check(&self) -> &Arc<TableCheck>;

    /// Runs statements in one round trip, and returns their rows.
    fn read_table(session: &mut Self::Session, sql: String) -> BoxFuture<'_, Result<Rows>>;
}

impl<D: BesideTable> Sessions<D> {
    /// Like [`Self::direct`], but leaves a grant that needs the check to the engine's task.
    pub fn direct_beside_table(&self) -> Option<&dyn DirectBackend> {
        self.direct().filter(|_| !self.driver().table_check().is_due())
    }

    /// Like [`Self::try_acquire`], with the check.
    pub async fn try_acquire_beside_table(
        &self,
        attempt: &Attempt,
        request: &<D::Session as Session>::Request,
    ) -> Result<Outcome> {
        let outcome = self.try_acquire(attempt, request).await?;
        if let Outcome::Granted(grant) = &outcome {
            self.check_grant(attempt, grant).await?;
        }
        Ok(outcome)
    }

    /// Like [`Self::enqueue`], with the check.
    pub async fn enqueue_beside_table(
        &self,
        attempt: &Attempt,
        request: &<D::Session as Session>::Request,
    ) -> Result<Grant> {
        let grant = self.enqueue(attempt, request).await?;
        self.check_grant(attempt, &grant).await?;
        Ok(grant)
    }

    /// Releases the grant and fails if the table has a holder, or if the session ends meanwhile.
    async fn check_grant(&self, attempt: &Attempt, grant: &Grant) -> Result<()> {
        let check = self.driver().table_check();
        if !check.is_due() {
            return Ok(());
        }
        let check = check.clone();
        let target = attempt.spec.target.clone();
        let visit = self.visit_granter(grant, move |session, _| Box::pin(refuse_if_held::<D>(session, check, target)));
        let checked = Box::pin(visit).await;
        if checked.is_err() {
            // An abandon can't fail: a session that doesn't release the hold is closed.
            Box::pin(self.abandon(std::slice::from_ref(attempt))).await;
        }
        checked
    }

    /// Implements `Neighbours::holder_on_table`.
    pub async fn holder_on_table(&self, target: &Target) -> Result<Option<Neighbour>> {
        if !self.driver().table_check().has_table() {
            return Ok(None);
        }
        let target = target.clone();
        self.visit(move |session| Box::pin(async move { find_holder::<D>(session, &target).await })).await
    }

    /// Reports the holders on the table. Both kinds of locks may share a database, so only a name that also has the
    /// record of a job or an election on sessions is a problem.
    pub async fn diagnose_table(&self) -> Result<Vec<Finding>> {
        if !self.driver().table_check().has_table() {
            return Ok(Vec::new());
        }
        let mut findings = Vec::new();
        for (name, neighbour) in self.visit(|session| Box::pin(find_all_holders::<D>(session))).await? {
            if self.has_record(&name).await? {
                findings.push(neighbour.finding(Severity::Problem, name.as_str()));
            } else if findings.is_empty() {
                findings.push(neighbour.finding(Severity::Note, name.as_str()));
            }
        }
        Ok(findings)
    }

    async fn has_record(&self, name: &Name) -> Result<bool> {
        for kind in [RecordKind::Job, RecordKind::Election] {
            if self.read_record(&RecordKey { name: name.clone(), kind }, |_| None).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

async fn refuse_if_held<D: BesideTable>(
    session: &mut D::Session,
    check: Arc<TableCheck>,
    target: Target,
) -> Result<()> {
    // The first grants can come in a burst. One read serves for all of them.
    if !check.is_due() {
        return Ok(());
    }
    match find_holder::<D>(session, &target).await {
        Ok(Some(neighbour)) => {
            check.has_refused.store(true, Ordering::Relaxed);
            return Err(neighbour.refusal("a session lock would give it a second holder"));
        }
        Ok(None) => {}
        // The grant has ended with its session.
        Err(error) if !session.is_usable() => return Err(error),
        Err(error) => logs::debug!(%error, "can't read the lock table; granting the session lock"),
    }
    check.has_passed.store(true, Ordering::Relaxed);
    Ok(())
}

async fn find_holder<D: BesideTable>(session: &mut D::Session, target: &Target) -> Result<Option<Neighbour>> {
    // The physical name of a session lock has no counterpart on the table.
    if target.name.is_physical() {
        return Ok(None);
    }
    let family = match target.primitive {
        Primitive::Mutex => Family::Mutex,
        Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => Family::RwLock,
        Primitive::Permit(_) => Family::Semaphore,
    };
    let id = key::for_lock(&Name::new(format!("{}{}", session.prefix(), target.name.as_str()))?, family)?;
    let rows = D::read_table(session, select(D::DIALECT, &format!("id='{id}'"), READ_TIMEOUT)).await?;
    Ok(rows.iter().filter_map(|row| parse_row(row)).find_map(|lock| first_holder(&lock)))
}

/// Returns the held locks with this client's prefix, latest first.
async fn find_all_holders<D: BesideTable>(session: &mut D::Session) -> Result<Vec<(Name, Neighbour)>> {
    let digits = hex::encode(NO_HOLDS.as_bytes());
    let is_held = if D::DIALECT.is_postgres {
        format!("position(pg_catalog.decode('{digits}','hex') in body)=0")
    } else {
        format!("POSITION(X'{digits}' IN `body`)=0")
    };
    let condition = format!("{is_held} ORDER BY written DESC LIMIT {SEARCH_ROWS}");
    let rows = D::read_table(session, select(D::DIALECT, &condition, SEARCH_TIMEOUT)).await?;
    let held = rows.iter().filter_map(|row| {
        let lock = parse_row(row)?;
        let name = Name::new(lock.name.as_deref()?.strip_prefix(session.prefix())?).ok()?;
        Some((name, first_holder(&lock)?))
    });
    Ok(held.collect())
}

/// Returns a query that gives up after `limit`, or sooner if maintenance has locked the table.
fn select(dialect: &Dialect, condition: &str, limit: Duration) -> String {
    let millis = limit.as_millis();
    let Dialect { now, default_table: table, .. } = dialect;
    if dialect.is_postgres {
        format!(
            "set local lock_timeout=10;set local statement_timeout={millis};\
             select id,written,{now},pg_catalog.encode(body,'hex') from {table} where {condition}"
        )
    } else {
        // MariaDB follows the first comment, and MySQL the second.
        format!(
            "/*M!100300 SET STATEMENT lock_wait_timeout=0,max_statement_time={} FOR */ \
             SELECT /*+ MAX_EXECUTION_TIME({millis}) */ id,written,{now},HEX(`body`) FROM {table} WHERE {condition}",
            limit.as_secs_f64()
        )
    }
}

/// Returns `None` for a row that is no lock, because it is no evidence.
fn parse_row(row: &[String]) -> Option<Inspection> {
    let [id, written, now, body] = row else { return None };
    let body = String::from_utf8(hex::decode(body).ok()?).ok()?;
    unexpired_holders(id, &body, written.parse().ok()?, now.parse().ok()?).ok()
}

fn first_holder(lock: &Inspection) -> Option<Neighbour> {
    lock.holders.first().map(|holder| Neighbour::OnTable(holder.owner.clone()))
}
