//! Checks that the store keeps the condition of a write, also in a race.

use futures_util::future::join_all;
use pilotman_core::backend::Finding;
use pilotman_core::retry::repeat;
use pilotman_core::{Name, Result};

use crate::lock::{Decision, Lock, View};
use crate::{Family, Put, PutOutcome, Store, StoreBackend};

/// The lock that the checks use.
const PROBE: &str = "pilotman-doctor";
const RACES: usize = 5;
const RACERS: usize = 4;

impl<S: Store> StoreBackend<S> {
    pub(crate) async fn reach(&self) -> Result<()> {
        self.lock(&Name::new(PROBE)?, Family::Mutex)?.read().await.map(drop)
    }

    pub(crate) async fn findings(&self) -> Result<Vec<Finding>> {
        let mut findings = repeat(self.requests.environment(), || self.requests.store.diagnose()).await?;
        match self.check_writes().await {
            Ok(more) => findings.extend(more),
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => findings.push(Finding::problem("use", format!("locks can't be taken: {error}"))),
        }
        Ok(findings)
    }

    async fn check_writes(&self) -> Result<Vec<Finding>> {
        let lock = self.lock(&Name::new(PROBE)?, Family::Mutex)?;
        let mut most_winners = 0;
        for _ in 0..RACES {
            let view = lock.read().await?;
            let outcomes = join_all((0..RACERS).map(|_| self.rewrite(&lock, &view))).await;
            // Some stores answer the loser of a race with an error.
            most_winners = most_winners.max(outcomes.iter().filter(|outcome| matches!(outcome, Ok(true))).count());
        }
        // Unlike a racer, this write must succeed.
        lock.update(|_| Decision::Write(())).await?;
        let mut findings = vec![match most_winners {
            0 | 1 => Finding::fine("conditions", format!("none of {RACES} races of {RACERS} writes had two winners")),
            _ => Finding::problem("conditions", format!("{most_winners} writes with the same condition all succeeded"))
                .advice("two processes can hold a lock here; use a store with atomic conditional writes"),
        }];
        if let Some(object) = self.requests.get(&lock.key).await?.object {
            if object.written.is_none() {
                let what =
                    "the store doesn't say when a lock was written, so only a wait takes over from a dead holder";
                findings.push(Finding::note("clock", what));
            }
            if S::DELETES
                && let Err(error) = self.requests.delete(&lock.key, &object.version).await
            {
                findings.push(Finding::note("prune", format!("locks can't be pruned: {error}")));
            }
        }
        Ok(findings)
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
        Ok(matches!(self.requests.slot().put(&lock.key, put).await?, PutOutcome::Written { .. }))
    }
}
