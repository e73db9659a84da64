//! Checks that the store keeps the condition of a write, also in a race, and that its clocks agree.

use futures_util::future::join_all;
use pilotman_core::backend::{Finding, Purpose, Severity};
use pilotman_core::unstable::retry::repeat;
use pilotman_core::{Error, Name, Result};

use crate::clock::Comparison;
use crate::lock::Lock;
use crate::operation::Decision;
use crate::sender::Route;
use crate::view::View;
use crate::{BatchOutcome, Family, Put, PutOutcome, Store, StoreBackend};

/// The lock that the checks use.
const PROBE: &str = "pilotman-doctor";
const RACES: usize = 5;
const RACERS: usize = 4;

/// The code of a store's finding that says why its writes get no answer.
pub const BLOCKED_WRITES: &str = "commits";

/// Replaces the error of a trial write with its cause, if the store has found one. The advice for a timeout would
/// mislead then.
fn explain(error: Error, findings: Vec<Finding>) -> Error {
    match findings.into_iter().find(|finding| finding.about == BLOCKED_WRITES) {
        Some(Finding { what, advice: Some(advice), .. }) => Error::unavailable(what).with_advice(advice),
        _ => error,
    }
}

impl<S: Store> StoreBackend<S> {
    pub(crate) async fn reach(&self) -> Result<()> {
        let lock = self.lock(&Name::new(PROBE)?, Family::Mutex)?;
        self.ready_to_write().await?;
        self.store().check_exclusion()?;
        let Err(error) = lock.read().await.map(drop) else { return Ok(()) };
        let is_skipped = !error.is_retryable() && matches!(self.reason_to_skip(&lock).await, Ok(Some(_)));
        if is_skipped { Ok(()) } else { Err(error) }
    }

    async fn reason_to_skip(&self, lock: &Lock<S>) -> Result<Option<String>> {
        repeat(self.requests.environment(), || self.store().reason_to_skip(&lock.key)).await
    }

    /// Runs the store's own checks before the first write. A process that only reads never gets here.
    pub(crate) async fn ready_to_write(&self) -> Result<()> {
        self.requests.ready().await?;
        self.requests.set_up(Purpose::Hold).await
    }

    pub(crate) async fn findings(&self) -> Result<Vec<Finding>> {
        let mut findings = repeat(self.requests.environment(), || self.requests.store.diagnose()).await?;
        match self.check_writes().await {
            Ok(more) => findings.extend(more),
            Err(error) if error.is_retryable() => return Err(explain(error, findings)),
            Err(error) => findings.push(Finding::problem("use", format!("locks can't be taken: {error}"))),
        }
        Ok(findings)
    }

    async fn check_writes(&self) -> Result<Vec<Finding>> {
        let lock = self.lock(&Name::new(PROBE)?, Family::Mutex)?;
        if let Some(reason) = self.reason_to_skip(&lock).await? {
            return Ok(vec![Finding::note("conditions", format!("writes were not tested, because {reason}"))]);
        }
        self.ready_to_write().await?;
        let mut most_winners = 0;
        for _ in 0..RACES {
            let view = lock.read().await?;
            let outcomes = join_all((0..RACERS).map(|_| self.rewrite(&lock, &view))).await;
            // Some stores answer the loser of a race with an error.
            most_winners = most_winners.max(outcomes.iter().filter(|outcome| matches!(outcome, Ok(true))).count());
        }
        // Unlike a racer, this write must succeed.
        let (comparison, prune_error) = self.compare_clocks().await?;
        let mut findings = vec![match most_winners {
            0 | 1 => Finding::fine("conditions", format!("none of {RACES} races of {RACERS} writes had two winners")),
            _ => Finding::problem("conditions", format!("{most_winners} writes with the same condition all succeeded"))
                .advice("two processes can hold a lock here; use a store with atomic conditional writes"),
        }];
        findings.extend(match comparison {
            Comparison::Agree(_) if self.requests.settings.has_one_clock => None,
            Comparison::Agree(_) => Some(Finding::fine("clock", "the store's answers and writes have the same time")),
            Comparison::Differ(offset) => Some(offset.finding(Severity::Problem)),
            // Another process may have just deleted the record.
            Comparison::Deleted => None,
            Comparison::Undated => Some(Finding::note(
                "clock",
                "the store doesn't say when a lock was written, so only a wait takes over from a dead holder",
            )),
        });
        findings.extend(prune_error.map(|error| Finding::note("prune", format!("locks can't be pruned: {error}"))));
        Ok(findings)
    }

    /// Writes, reads and deletes the lock of the checks. Also returns the error of the delete.
    pub(crate) async fn compare_clocks(&self) -> Result<(Comparison, Option<Error>)> {
        let lock = self.lock(&Name::new(PROBE)?, Family::Mutex)?;
        let sent = lock.update(|draft| Decision::Write(draft.store_time)).await?;
        let snapshot = self.requests.get(&lock.key).await?;
        let comparison = self.requests.store_clock.compare(sent, &snapshot, self.requests.now());
        let Some(object) = snapshot.object.filter(|_| self.requests.settings.can_delete) else {
            return Ok((comparison, None));
        };
        Ok((comparison, self.requests.delete(&lock.key, &object.version).await.err()))
    }

    /// Writes the record of `view` again, with a new nonce. Returns whether the store accepted it.
    async fn rewrite(&self, lock: &Lock<S>, view: &View<S::Version>) -> Result<bool> {
        let body = view.record.clone().seal(&self.requests.nonce())?;
        let put = Put {
            body: &body,
            expected: view.version.as_ref(),
            holder: None,
            keeps_foreign: view.record.has_foreign_hold(),
        };
        let outcome = self.requests.sender().put(&lock.key, put, Route::Alone, true).await?;
        Ok(matches!(outcome, BatchOutcome::Answered(PutOutcome::Written { .. })))
    }
}
