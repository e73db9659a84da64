//! Acquires a lock, with one attempt or by waiting in its queue.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{Attempt, BackendError, Effect, Grant, Outcome};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use crate::client::Cluster;
use crate::contender::{Contender, Prepared, undo};
use crate::hold::Hold;
use crate::layout::permits;
use crate::locked;
use crate::messages::{CreateWatch, Keys};

/// A waiter renews its lease at least this often, because that is how it notices a silent member.
const LONGEST_SILENCE: Duration = Duration::from_secs(5);

pub(crate) async fn try_once(cluster: &Arc<Cluster>, attempt: &Attempt) -> Result<Outcome> {
    let (contender, valid_from) = Contender::new(cluster, attempt).await?;
    let outcome = match contender.take_if_free().await {
        Ok(Some(true)) => return Ok(Outcome::Granted(grant(contender, valid_from))),
        Ok(Some(false)) => Ok(Outcome::Contended { retry_after: None }),
        Ok(None) => Err(lease_ended()),
        Err(error) if error.has_no_effect() => Err(error),
        // The engine abandons the attempt.
        Err(error) => return Err(error),
    };
    undo(cluster, attempt).await.map_err(|error| error.with_effect(Effect::Unknown))?;
    outcome
}

fn lease_ended() -> Error {
    Error::rejected("the lease ended before its key was written").with_advice("use a longer lease")
}

pub(crate) async fn wait(cluster: &Arc<Cluster>, attempt: &Attempt) -> Result<Grant> {
    loop {
        let (contender, valid_from) = Contender::new(cluster, attempt).await?;
        let mut waiter = Waiter { contender, valid_from, permits: permits(attempt.spec.target.primitive) };
        // The key can become the oldest at any time, so an error may leave a hold behind.
        if waiter.wait().await.map_err(|error| error.with_effect(Effect::Unknown))? {
            return Ok(grant(waiter.contender, waiter.valid_from));
        }
        if waiter.contender.token() == 0 {
            return Err(lease_ended());
        }
        logs::warn!(key = waiter.contender.key, "the key of a waiter is gone, so it queues again");
    }
}

fn grant(contender: Contender, valid_from: Time) -> Grant {
    locked(&contender.attempt.spec.prepared::<Prepared>().leases).remove(&contender.attempt.id);
    let token = Some(contender.token());
    Grant { token, valid_from: Some(valid_from), lease: None, state: Some(Box::new(Hold::new(contender))) }
}

struct Waiter {
    contender: Contender,
    /// The start of the lease.
    valid_from: Time,
    permits: usize,
}

impl Waiter {
    /// Waits until the lock is acquired. Returns `false` if the key is gone.
    async fn wait(&mut self) -> Result<bool> {
        let events = self.contender.cluster.environment().events.clone();
        let id = self.contender.attempt.id;
        loop {
            events.asking(id);
            let Some(ahead) = self.contender.ask().await? else { return Ok(false) };
            if ahead.len() < self.permits {
                return Ok(true);
            }
            events.contended(id);
            if !self.wait_behind(ahead).await? {
                return Ok(false);
            }
        }
    }

    /// Waits until it may be this waiter's turn. Returns `false` if its key is gone.
    async fn wait_behind(&mut self, mut ahead: Vec<Vec<u8>>) -> Result<bool> {
        let Self { contender, valid_from, permits } = self;
        let client = contender.client();
        let clock = &contender.cluster.environment().clock;
        let interval = contender.attempt.spec.lease.map_or(LONGEST_SILENCE, |lease| LONGEST_SILENCE.min(lease / 3));
        // The release of any older key may free a permit. Other waiters need only the key in front of them, so that a
        // release wakes just one of them.
        let watched = |ahead: &[Vec<u8>]| match ahead.last() {
            Some(last) if *permits == 1 => Keys::one(&**last),
            _ => contender.lock().rivals(),
        };
        let mut watch = None;
        loop {
            // This comes first, so that a process that was paused doesn't start its hold with an old lease.
            if clock.now() >= valid_from.after(interval) {
                let Ok(renewed) = contender.renew().await? else { return Ok(false) };
                *valid_from = renewed;
            }
            if ahead.len() < *permits {
                return Ok(true);
            }
            let Some(current) = &mut watch else {
                let keys = watched(&ahead);
                let new = client.watch(&keys, &[CreateWatch::NO_PUTS]).await?;
                ahead = contender.ahead(client.range(contender.lock().read_rivals()).await?.keys);
                watch = (watched(&ahead) == keys).then_some(new);
                continue;
            };
            tokio::select! {
                changes = current.changes() => match changes {
                    // The keys further ahead have usually gone before, and the next write finds out.
                    Some(deleted) if *permits == 1 && !deleted.is_empty() => ahead.clear(),
                    Some(deleted) => ahead.retain(|key| !deleted.contains(key)),
                    None => watch = None,
                },
                () = Sleep::until(clock.clone(), valid_from.after(interval)) => {}
            }
        }
    }
}
