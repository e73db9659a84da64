//! Decides which skips, campaigns and force releases a [neighbour](crate::backend::Neighbours) makes fail.
//!
//! A plain acquire is never refused here: behind a neighbour, it only waits longer or reports the lock as held. A job
//! would report success without having run, and an election would have no leader.

use crate::backend::{Finding, Neighbour, Neighbours, RecordKind, Severity};
use crate::calls::budget::Queueing;
use crate::engine::Engine;
use crate::records::{Records, call_with_timeout};
use crate::unstable::JobStatusExt;
use crate::{Error, LastRun, Lock, Locks, Primitive, Result, Waiver, logs};

const SKIP_HARM: &str = "the job would be skipped here without having run";

/// Returns what the backend knows, unless the program accepts other databases and schemas.
fn unwaived(engine: &Engine) -> Option<&dyn Neighbours> {
    engine.backend.extensions().neighbours.filter(|_| !engine.waivers.contains(&Waiver::OtherDatabase))
}

/// Like [`unwaived`], for one lock. A physical name is shared on purpose, and no prefix could change it.
fn neighbours_of(lock: &Lock) -> Option<&dyn Neighbours> {
    unwaived(lock.engine()).filter(|_| lock.target().is_ok_and(|target| !target.name.is_physical()))
}

/// Returns whether the holder of `lock` can be a client of another database.
pub(crate) fn may_have_other_database(lock: &Lock) -> bool {
    neighbours_of(lock).is_some_and(Neighbours::shares_names_with_other_databases)
}

/// Returns the schema that must not skip for the runs of another.
pub(crate) fn own_schema(mutex: &Lock) -> Option<&str> {
    neighbours_of(mutex)?.schema()
}

/// Fails if a job would skip for the run of another schema. Both URLs must name theirs: one that names none may well
/// belong to the same application.
pub(crate) fn check_skip_for_run(mutex: &Lock, run: &LastRun) -> Result<()> {
    match other_schema(own_schema(mutex), run) {
        Some(neighbour) => Err(refusal(mutex, &neighbour, SKIP_HARM)),
        None => Ok(()),
    }
}

fn other_schema(own: Option<&str>, run: &LastRun) -> Option<Neighbour> {
    let (own, other) = own.zip(run.schema.as_deref())?;
    (own != other).then(|| Neighbour::OtherSchema(other.to_owned()))
}

/// Fails if a job would skip for the holder of another database.
pub(crate) async fn check_skip_for_holder(mutex: &Lock) -> Result<()> {
    check_holder(mutex, SKIP_HARM).await
}

/// Fails if a candidate would stand by for the holder of another database.
pub(crate) async fn check_campaign(mutex: &Lock) -> Result<()> {
    check_holder(mutex, "the election would have no leader here").await
}

/// Fails if a force release would end the session of another database.
pub(crate) async fn check_force_release(lock: &Lock) -> Result<()> {
    if may_have_other_database(lock) {
        // A failed login ends the call. The check would ignore it, and the release would repeat it.
        Records::new(lock, RecordKind::Job)?.connect().await?;
    }
    check_holder(lock, "a force release would stop that database's work").await
}

async fn check_holder(lock: &Lock, harm: &str) -> Result<()> {
    match find_holder(lock, Place::OtherDatabase).await {
        Some(neighbour) => Err(refusal(lock, &neighbour, harm)),
        None => Ok(()),
    }
}

fn refusal(lock: &Lock, neighbour: &Neighbour, harm: &str) -> Error {
    neighbour.refusal(harm).with_lock(lock.name()).with_backend(lock.engine().kind)
}

/// Where a neighbour holds its lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    OtherDatabase,
    Table,
}

/// A query that fails is no evidence, and finds nobody.
async fn find_holder(lock: &Lock, place: Place) -> Option<Neighbour> {
    let is_possible = match place {
        Place::OtherDatabase => may_have_other_database(lock),
        Place::Table => lock.engine().backend.extensions().neighbours.is_some(),
    };
    let target = lock.target().ok().filter(|_| is_possible)?.clone();
    let backend = lock.engine().backend.clone();
    let query = async move {
        match (backend.extensions().neighbours, place) {
            (Some(neighbours), Place::OtherDatabase) => neighbours.holder_in_other_database(&target).await,
            (Some(neighbours), Place::Table) => neighbours.holder_on_table(&target).await,
            (None, _) => Ok(None),
        }
    };
    // Boxed, so that the futures of jobs and elections stay small.
    let found =
        Box::pin(call_with_timeout(lock.engine(), lock.record_timeout(), Queueing::in_order(lock.patience()), query));
    found.await.inspect_err(|error| logs::debug!(%error, "can't tell whether a neighbour holds the lock")).ok()?
}

impl Locks {
    /// Describes the neighbours that hold this name now.
    pub(crate) async fn find_neighbours(&self, name: &str, primitive: Primitive) -> Vec<Finding> {
        let lock = self.lock(name, primitive);
        let found = [find_holder(&lock, Place::OtherDatabase).await, find_holder(&lock, Place::Table).await];
        found.iter().flatten().map(|neighbour| neighbour.finding(Severity::Warning, name)).collect()
    }

    /// Returns the findings of [`Self::diagnose`] that concern neighbours.
    pub(crate) async fn diagnose_neighbours(&self) -> Vec<Finding> {
        if self.engine().backend.extensions().neighbours.is_none() {
            return Vec::new();
        }
        let backend = self.engine().backend.clone();
        let holders = self.engine().call_backend(async move {
            match backend.extensions().neighbours {
                Some(neighbours) => neighbours.find_all().await,
                None => Ok(Vec::new()),
            }
        });
        let unchecked = |error| vec![Finding::note("neighbours", format!("can't look for shared names: {error}"))];
        let mut findings = holders.await.unwrap_or_else(unchecked);
        findings.extend(self.find_job_of_other_schema().await.unwrap_or_else(unchecked));
        findings
    }

    /// Such a job is no problem by itself, because this client may never run a job of that name.
    async fn find_job_of_other_schema(&self) -> Result<Vec<Finding>> {
        let Some(own) = unwaived(self.engine()).and_then(Neighbours::schema) else { return Ok(Vec::new()) };
        let jobs = self.jobs().await?;
        let first = jobs.iter().find_map(|job| {
            let neighbour = job.runs().find_map(|run| other_schema(Some(own), run))?;
            Some(neighbour.finding(Severity::Warning, &job.name))
        });
        Ok(first.into_iter().collect())
    }
}
