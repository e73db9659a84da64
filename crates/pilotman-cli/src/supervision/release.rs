//! The last phase, however the round has ended: releases the lock and closes the connection, under one deadline.
//! For a job with a record, the library first gets time to repeat the record of the end and the release. That deadline
//! begins afterwards, or at a signal.

use std::pin::pin;
use std::time::Duration;

use pilotman::Release;
use pilotman::clock::Time;
use pilotman::pilotman_core::backend::OPERATION_LIMIT;

use super::client::Client;
use super::hold::Hold;
use super::lock_request::LockRequest;
use super::plan::WaitPlan;
use super::record::explain_delay;
use crate::output::events::Event;
use crate::platform::now;
use crate::text::format_duration;

/// The time for all requests after a job or a signal. `pilotman` promises to have exited after 500 ms.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(375);

/// How long closing waits for background work that leaves no lock, such as a logout.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// What a busy machine needs for each name of `--all`, before the first answer to a release can be read.
const TIME_PER_NAME: Duration = Duration::from_micros(100);

pub(crate) struct Cleanup<'a> {
    client: &'a Client<'a>,
    request: &'a LockRequest,
    /// The `-w` limit binds the cleanup too, unless a job has run.
    wait: Option<WaitPlan>,
    /// Set by the first step.
    deadline: Option<Time>,
    close_timeout: Duration,
    /// How long a job with a record waits for a silent server. A lock that stayed would skip its next run.
    patience: Option<Duration>,
    is_closed: bool,
    has_release_failed: bool,
}

impl<'a> Cleanup<'a> {
    pub(crate) fn new(client: &'a Client<'a>, request: &'a LockRequest, wait: Option<WaitPlan>) -> Self {
        Self {
            client,
            request,
            wait,
            deadline: None,
            close_timeout: CLOSE_TIMEOUT,
            patience: None,
            is_closed: false,
            has_release_failed: false,
        }
    }

    pub(super) fn with_patience(self, patience: Option<Duration>) -> Self {
        Self { patience, ..self }
    }

    /// Applies the short deadline to all further steps.
    pub(super) fn hurry(&mut self) {
        self.patience = None;
    }

    /// Forgets the deadline and the `-w` limit, because the job has started or the lock was kept.
    pub(crate) fn restart(&mut self) {
        self.wait = None;
        self.deadline = None;
    }

    fn time_left(&mut self) -> Duration {
        let wait = self.wait;
        self.deadline.get_or_insert_with(|| cleanup_deadline(now(), wait)).since(now())
    }

    /// Waits for one request. A hung one leaves a third of the time for the next.
    pub(super) async fn step<T>(&mut self, request: impl Future<Output = T>) -> Option<T> {
        let deadline = now().after(self.time_left().min(CLEANUP_TIMEOUT * 2 / 3));
        self.client.main_loop.within(self.client.allow_for_distance(deadline), request).await
    }

    /// Waits for a write of the record, and warns if it fails. `what` says what it records.
    pub(crate) async fn record(&mut self, what: &str, write: impl Future<Output = pilotman::Result<()>>) {
        let why = match self.patient_step(explain_delay(self.client, what, write)).await {
            Some(Ok(())) => return,
            Some(Err(error)) => error.to_string(),
            None => "the backend did not answer in time".into(),
        };
        self.hurry();
        self.client.reporter.warn(&format!("can't record {what}: {why}"));
    }

    /// Like [`Self::step`], but a job with a record leaves the time limit to the library.
    async fn patient_step<T>(&mut self, request: impl Future<Output = T>) -> Option<T> {
        let mut request = pin!(request);
        match self.while_patient(request.as_mut()).await {
            None => self.step(request).await,
            answer => answer,
        }
    }

    /// Returns `None` if there is no patience, or if a signal or the `-w` limit ends it.
    async fn while_patient<T>(&mut self, request: impl Future<Output = T>) -> Option<T> {
        self.patience?;
        let main_loop = self.client.main_loop;
        let end = self.wait.map_or(Time::NEVER, WaitPlan::end);
        let answer = main_loop.until_interrupted(main_loop.within(end, request)).await.flatten();
        if answer.is_none() {
            self.hurry();
        }
        answer
    }

    /// Releases the hold, or else what a failed `--all` had acquired. `Err` says why that isn't confirmed. `is_last`
    /// means that the connection is no longer needed.
    pub(crate) async fn release(&mut self, hold: Hold, is_last: bool) -> Result<Release, String> {
        let Client { locks, capabilities, main_loop, .. } = self.client;
        let count = hold.guards().len();
        let is_held = !hold.guards().is_empty();
        // The URL's hold limit caps the time that the guards report, but the server doesn't enforce it.
        let lease_left = match locks.default_options().hold_at_most {
            None if is_held => hold.remaining().max(),
            _ => self.client.lease(self.request.lease),
        };

        let mut release = pin!(hold.release());
        let answer = match self.patient_step(release.as_mut()).await {
            Some(_) if !is_held && self.request.names.len() > 1 => {
                self.drain(count).await.then_some(Ok(Release::Released))
            }
            // Thousands of releases take a while. Closing waits for as long as the backend keeps answering.
            None if is_last && self.drain(count).await => {
                main_loop.within(Time::ZERO, release).await.or(Some(Ok(Release::Released)))
            }
            // The library repeats the release in the background.
            Some(Err(error)) if is_last && error.is_retryable() && !capabilities.local => {
                Some(if self.drain(count).await { Ok(Release::Released) } else { Err(error) })
            }
            answer => answer,
        };

        self.has_release_failed = !matches!(answer, Some(Ok(_)));
        if is_held && matches!(answer, Some(Ok(_))) && !self.client.tuning.slow_close {
            // Only the slower nodes of a quorum are left, and a hung one must not delay the exit.
            self.close_timeout = CLOSE_TIMEOUT / 10;
        }
        // A process that stays keeps trying to end a lost session.
        let stranded = self.client.stranded_locks_warning().filter(|_| is_last);
        match (answer, stranded) {
            (Some(Ok(release)), _) => Ok(release),
            (Some(Err(error)), None) => Err(error.to_string()),
            (Some(Err(error)), Some(warning)) => Err(format!("{error}; {warning}")),
            (None, None) => Err(describe_silence(lease_left, capabilities.lease.is_some())),
            (None, Some(warning)) => Err(format!("the backend did not answer in time; {warning}")),
        }
    }

    /// Closes the connection with all the time that is left, after `count` releases have begun. Returns whether all
    /// releases are confirmed.
    async fn drain(&mut self, count: usize) -> bool {
        self.is_closed = true;
        let locks = &self.client.locks;
        if let Some(patience) = self.patience
            && let Some(left) = self.while_patient(locks.close_and_report(patience)).await
        {
            return left.is_empty();
        }
        // On a busy machine, merely starting thousands of releases can use up the time.
        let least = match u32::try_from(self.request.names.len()).unwrap_or(u32::MAX) {
            0 | 1 => Duration::ZERO,
            names => CLEANUP_TIMEOUT / 3 + TIME_PER_NAME * names,
        };
        match locks.close_and_report(self.time_left().max(least)).await.len() {
            0 => true,
            // The server has confirmed some, so it is only slow.
            left => left < count && locks.close_and_report(OPERATION_LIMIT).await.is_empty(),
        }
    }

    /// Closes the connection. Reports a lock that an unanswered attempt or an earlier hold may have left.
    pub(crate) async fn close(mut self, is_refused: bool) {
        let is_unconfirmed = !self.is_closed && self.disconnect(is_refused).await;
        // The caller has reported a failed release.
        if self.has_release_failed {
            return;
        }
        let client = self.client;
        let silence = || describe_silence(client.lease(self.request.lease), client.capabilities.lease.is_some());
        if let Some(reason) = client.stranded_locks_warning().or_else(|| is_unconfirmed.then(silence)) {
            client.reporter.report(&Event::Unreleased { held: Duration::ZERO, reason: &reason });
        }
    }

    /// Returns whether an unanswered request may have left a lock. If the wait `is_refused`, others have that lock.
    async fn disconnect(&mut self, is_refused: bool) -> bool {
        let Client { locks, capabilities, .. } = self.client;
        let is_settled = locks.close_and_report(self.time_left().min(self.close_timeout)).await.is_empty();
        // A database may be slow to cancel a wait, but the exit ends its session anyway.
        let is_only_a_wait = is_refused || capabilities.lease.is_none() && self.client.is_contended.get();
        !is_settled && !is_only_a_wait && !self.has_release_failed && !self.drain(0).await
    }
}

fn cleanup_deadline(start: Time, wait: Option<WaitPlan>) -> Time {
    // Recording the start may have overrun the wait. The release must still be sent.
    let latest = wait.map_or(Time::NEVER, |wait| wait.overrun(4).max(start.after(CLOSE_TIMEOUT / 2)));
    start.after(CLEANUP_TIMEOUT).min(latest)
}

/// `lease_left` is how long the server may keep the lock, or `None` if no lease ends the hold.
fn describe_silence(lease_left: Option<Duration>, has_leases: bool) -> String {
    let consequence = match lease_left {
        Some(left) => &format!("the lock is free within {} in any case", format_duration(left)),
        None if has_leases => "the lease is infinite, so the lock may need `pilotman release --force`",
        None => "the lock is released when the connection closes",
    };
    format!("the backend did not answer in time; {consequence}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::WaitOptions;

    #[test]
    fn cleanup_without_a_job_ends_soon_after_the_wait() {
        let at = |millis| Time::ZERO.after(Duration::from_millis(millis));
        let options = WaitOptions { wait: Some(Duration::from_secs(1)), ..WaitOptions::default() };
        let wait = Some(WaitPlan::new(options, false, Time::ZERO));
        assert_eq!([0, 1_000, 2_000].map(|start| cleanup_deadline(at(start), wait)), [375, 1_200, 2_050].map(at));
        assert_eq!(cleanup_deadline(at(2_000), None), at(2_375));
    }
}
