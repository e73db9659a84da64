//! Turns the options into decisions, before anything is locked.

use std::time::Duration;

use pilotman::Election;
use pilotman::clock::Time;

use super::lock_request::LockRequest;
use super::loss;
use super::tick::Tick;
use crate::args::on_lost::OnLost;
use crate::args::{Run, WaitOptions};
use crate::exit::{Code, Ending, Failure};
use crate::text::format_duration;

/// How long after the `-w` limit `pilotman` may still work. It promises to have exited after 250 ms.
const WAIT_OVERRUN: Duration = Duration::from_millis(200);

/// How to wait for the lock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitPlan {
    pub(crate) start: Time,
    /// `None` means a single attempt.
    pub(crate) limit: Option<Duration>,
    pub(super) retries_unreachable: bool,
    /// Whether another round follows a failure.
    pub(super) restarts: bool,
    /// The single attempt comes from `--skip-if-held`. It gives up only on other holders, unlike that of `-n`.
    pub(super) outlasts_outages: bool,
    /// How to end if others hold the lock.
    pub(super) conflict: Ending,
}

impl WaitPlan {
    pub(crate) fn new(options: WaitOptions, skip_if_held: bool, start: Time) -> Self {
        let outlasts_outages = skip_if_held && !options.no_wait && options.wait.is_none();
        let limit =
            if options.no_wait || outlasts_outages { Duration::ZERO } else { options.wait.unwrap_or(Duration::MAX) };
        let conflict = if skip_if_held { 0 } else { options.conflict_exit_code.unwrap_or(Code::NotAcquired as u8) };
        Self {
            start,
            limit: Some(limit).filter(|limit| !limit.is_zero()),
            retries_unreachable: options.retry_unreachable,
            restarts: false,
            outlasts_outages,
            conflict: Ending::Own(conflict),
        }
    }

    pub(crate) fn at_most(self, most: Duration) -> Self {
        Self { limit: self.limit.map(|limit| limit.min(most)).filter(|limit| !limit.is_zero()), ..self }
    }

    /// Returns when the wait ends. A single attempt has no deadline but the backend's timeouts.
    pub(crate) fn end(self) -> Time {
        self.limit.map_or(Time::NEVER, |limit| self.start.after(limit))
    }

    /// Returns until when a failed attempt may be repeated.
    pub(super) fn retries_end(self) -> Time {
        if self.limit.is_some() || self.outlasts_outages { self.end() } else { Time::ZERO }
    }

    /// Returns the end of the wait plus this many quarters of the permitted overrun. The last is for the release.
    pub(crate) fn overrun(self, quarters: u32) -> Time {
        self.end().after(WAIT_OVERRUN / 4 * quarters)
    }
}

/// What `run` or `elect` is asked to do.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) args: Run,
    pub(crate) request: LockRequest,
    /// The value to publish, in an election.
    pub(super) leader_value: Option<String>,
    /// Whether to campaign again after the command ends.
    pub(super) restarts: bool,
}

impl Plan {
    pub(crate) fn new(args: Run, leader_value: Option<String>, restarts: bool) -> Result<Self, Failure> {
        let request = match (&args.name, &args.all) {
            (_, Some(names)) => LockRequest::all(names.clone()),
            (name, None) => {
                let name = name.clone().unwrap_or_default().into_string();
                let name = name.map_err(|_| Failure::usage("the lock name is not valid UTF-8"))?;
                LockRequest::one(name, args.kind.primitive())
            }
        };
        let request = LockRequest { lease: args.lease, needs_token: args.token || args.has_record(), ..request };
        let request = LockRequest { is_election: leader_value.is_some(), ..request };
        Ok(Self { args, request, leader_value, restarts })
    }

    pub(super) fn wait(&self, start: Time, tick: Option<&Tick>) -> WaitPlan {
        let Run { wait_options, skip_if_held, .. } = self.args;
        // A winner records its start after its grant, and may die in between. Only a wait shows whether the job runs.
        let awaits_start = skip_if_held && self.args.has_record();
        // A tick that ends its wait too early is reported as missed. An interval has no such report.
        let own_limit = wait_options.wait.filter(|limit| !(awaits_start && tick.is_none() && limit.is_zero()));
        // The claim limits that wait, from the refusal on. During an outage, only the period keeps ticks from piling
        // up.
        let period = tick.filter(|_| !skip_if_held || wait_options.retry_unreachable).and_then(|tick| tick.wait);
        let wait = own_limit.or(period).or(awaits_start.then_some(Duration::MAX));
        let no_wait = wait_options.no_wait && !awaits_start;
        let plan = WaitPlan::new(WaitOptions { wait, no_wait, ..wait_options }, skip_if_held, start);
        WaitPlan { restarts: self.restarts, ..plan }
    }

    /// Refuses contradictory option values, which clap can't detect.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let Run { hold_at_most, at_least, lease, start_within, on_lost, grace, .. } = self.args;
        let durations = [
            ("--at-least", at_least),
            ("--hold-at-most", hold_at_most),
            ("--lease", lease),
            ("--start-within", start_within),
        ];
        for (option, value) in durations {
            if value == Some(Duration::ZERO) {
                return Err(Failure::usage(format!("{option} must be greater than 0")));
            }
        }
        if grace.is_some() && on_lost == OnLost::Ignore {
            return Err(Failure::usage("--grace can't be used with --on-lost ignore, which sends no signal"));
        }
        self.check_hold_limit(hold_at_most, "--hold-at-most")?;
        // Check the leader's value now, or a standby would fail only when it has to take over.
        let value = self.leader_value.as_deref().map_or(Ok(()), Election::check_value);
        Ok(value.map_err(|error| error.with_advice("give --value a text such as the leader's address"))?)
    }

    /// Checks that the other options fit within the hold limit. `source` names the option that sets it.
    pub(super) fn check_hold_limit(&self, limit: Option<Duration>, source: &str) -> Result<(), Failure> {
        let Some(limit) = limit else { return Ok(()) };
        let refuse = |conflict: &str| {
            let limit = format_duration(limit);
            Err(Failure::usage(format!("{conflict} {source}, which is {limit}; shorten it, or raise that limit")))
        };
        if self.args.hold_at_least.is_some_and(|least| least > limit) {
            return refuse("--hold-at-least is longer than");
        }
        if self.args.grace.is_some_and(|grace| grace >= limit) {
            return refuse("--grace must be shorter than");
        }
        Ok(())
    }

    /// Returns how long before the end of the hold the job gets its signal.
    pub(crate) fn grace(&self, lease: Option<Duration>, at_most: Option<Duration>) -> Result<Duration, Failure> {
        let grace = loss::grace(self.args.grace, lease, at_most);
        // The job is signalled when only the grace period is left of the lease. Renewals are due with two thirds of
        // the lease left, and can be late, so the grace period must be well below two thirds of the lease.
        let Some(lease) = lease.filter(|lease| grace > *lease / 2) else { return Ok(grace) };
        let grace = format_duration(grace);
        let lease = format_duration(lease);
        Err(Failure::usage(format!(
            "--grace {grace} is more than half the lease of {lease}, so a late renewal would terminate the command"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_if_held_waits_only_if_asked_to() {
        let second = Some(Duration::from_secs(1));
        for (no_wait, wait, skip_if_held, expected) in [
            (false, None, false, (Some(Duration::MAX), false, 75)),
            (true, None, false, (None, false, 75)),
            (false, Some(Duration::ZERO), true, (None, false, 0)),
            (false, None, true, (None, true, 0)),
            (true, None, true, (None, false, 0)),
            (false, second, true, (second, false, 0)),
        ] {
            let plan = WaitPlan::new(WaitOptions { no_wait, wait, ..WaitOptions::default() }, skip_if_held, Time::ZERO);
            assert_eq!((plan.limit, plan.outlasts_outages, plan.conflict.status()), expected, "{plan:?}");
            assert_eq!(plan.retries_end() == Time::ZERO, matches!(expected, (None, false, _)), "{plan:?}");
        }
    }
}
