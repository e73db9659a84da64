//! Takes a job through its phases. One pass from the acquire to the release is a *round*.

use std::mem::take;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use pilotman::clock::Time;
use pilotman::random::{Random, SystemRandom};
use pilotman::unstable::{JobClaim, JobExt, JobNotice, LoopRetries, NoRun, ScheduleExt};
use pilotman::{Error, Guard, JobState, LastRun, LossReason, Release, Schedule};

use super::acquire::acquire;
use super::client::{Client, Stop, interruptible};
use super::hold::Hold;
use super::limits::Limits;
use super::loss::Watchdog;
use super::main_loop::MainLoop;
use super::nested::{self, OuterHolds};
use super::plan::{Plan, WaitPlan};
use super::record::{self, Record};
use super::release::Cleanup;
use super::supervise::{Outcome, Rules, Supervisor};
use super::tick::Tick;
use super::watch::OwnHold;
use super::{other_kind, program, variables};
use crate::args::on_lost::OnLost;
use crate::args::slips::{name_warnings, tick_warning};
use crate::backend::{Backend, Purpose};
use crate::exit::{Code, Ending, Failure};
use crate::output::events::{Event, Reporter};
use crate::platform::{self, Launch, ProcessTree, Suspend, now};

/// The minimum time allowed for recording the start, even if the wait or hold limit ends sooner. Giving up early is
/// risky: the server may still record the start, and then every machine skips a job that never ran.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(1);

/// How long after its start a single attempt waits for the winner to record its own. `-n` may take a second in all.
const WINNER_TIMEOUT: Duration = Duration::from_millis(750);

/// The library sends the first renewal of a short lease within 100 ms of the grant.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_millis(150);

/// Machines that one schedule starts skip soon after the run. A later skip has another cause, which the user must hear.
const LATE_SKIP: Duration = Duration::from_secs(5 * 60);

/// The usual pause before `elect --restart` campaigns again.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn run(
    plan: &Plan,
    backend: Option<String>,
    main_loop: &MainLoop,
    reporter: &Reporter,
) -> Result<Ending, Failure> {
    let (setup, mut wait) = match Setup::new(plan, backend, main_loop, reporter).await {
        Ok(prepared) => prepared,
        Err(stop) => return stop.conclude(reporter),
    };

    let mut retries = LoopRetries::default();
    let mut has_led = false;
    loop {
        let mut round = Round::new(&setup, wait);
        let result = round.work().await;
        if setup.client.is_contended.get() || round.has_started {
            retries.note_success();
        }
        has_led |= result.is_ok();

        let pause = match &result {
            _ if !plan.restarts => None,
            Ok(outcome) if outcome.was_asked_to_end || outcome.wrapper_died => None,
            Ok(_) => Some(retries.pause_after_term(now().since(round.acquired), RESTART_PAUSE)),
            // A deploy may be replacing a program that has run before.
            Err(Stop::Failed(Failure { code: Code::NotFound | Code::NotExecutable, .. })) if has_led => {
                Some(retries.pause_after_term(Duration::ZERO, RESTART_PAUSE))
            }
            // The command has passing failures of its own, such as a limit on processes or a loss before the start.
            Err(Stop::Failed(Failure { code, cause, .. })) => {
                let own_pause = matches!(code, Code::Unavailable | Code::Lost).then_some(RESTART_PAUSE);
                cause.as_ref().and_then(|error| retries.pause_after(error)).or(own_pause)
            }
            Err(_) => None,
        };

        let result = round.release(result, pause.is_none()).await;
        let Some(pause) = pause else { return result };

        let pause = LoopRetries::with_jitter(pause, SystemRandom::new().next());
        match &result {
            Ok(ending) => reporter.report(&Event::Restarting { ending: *ending, pause }),
            Err(failure) => reporter.report(&Event::Unreachable(failure)),
        }
        main_loop.host.resume();
        wait.start = now().after(pause);
    }
}

/// What all rounds share.
struct Setup<'a> {
    plan: &'a Plan,
    client: Client<'a>,
    file: PathBuf,
    tick: Option<String>,
    job: Option<pilotman::Job>,
    limits: Limits,
}

impl<'a> Setup<'a> {
    /// Refuses what can be refused before any request, and opens the backend.
    async fn new(
        plan: &'a Plan,
        backend: Option<String>,
        main_loop: &'a MainLoop,
        reporter: &'a Reporter,
    ) -> Result<(Self, WaitPlan), Stop> {
        let args = &plan.args;
        plan.check()?;
        let tick = Tick::choose(args)?;

        let name = args.command.first().map(|program| program.as_os_str()).unwrap_or_default();
        let labels = args.label_options.labels(&args.command).map_err(|error| Failure::usage(error.to_string()))?;
        let needs_records = plan.leader_value.is_some() || args.has_record();
        let purpose = if needs_records { Purpose::Replicas } else { Purpose::Lock };
        let backend = Backend::choose_for_job(backend, purpose, name, labels)?;

        let mut slips = name_warnings(plan.request.names.iter().map(String::as_str));
        slips.extend(tick_warning(args.tick.as_deref(), args.once_per));
        slips.extend(args.schedule.as_ref().and_then(Schedule::warning));
        for warning in backend.warning().iter().chain(&slips) {
            reporter.warn(warning);
        }

        nested::check_size(&plan.request)?;
        let file = program::resolve(name)?;
        main_loop.host.track_descendants(|warning| reporter.warn(warning));
        if let Some(warning) = args.on_lost.warning() {
            reporter.warn(warning);
        }

        let wait = plan.wait(now(), tick.as_ref());
        let client = Client::open(main_loop, reporter, backend, args.kind, wait).await?;
        if needs_records {
            client.check_records()?;
        }

        let limits = Limits::new(plan, &client)?;
        client.warn_if_process_local();
        let job = record::job(plan, tick.as_ref(), &client.locks, main_loop.host.pid())?;
        let tick = tick.map(|tick| tick.text);
        Ok((Self { plan, client, file, tick, job, limits }, wait))
    }
}

/// A job that has just started.
struct Started<'a> {
    job: ProcessTree<'a>,
    waited: Duration,
    /// The hold limit, counted from the grant.
    at_most: Option<Duration>,
}

/// What the phases leave for the release.
struct Round<'a> {
    setup: &'a Setup<'a>,
    wait: WaitPlan,
    hold: Hold,
    /// When the locks were granted. Until then, when the wait began.
    acquired: Time,
    claim: Option<JobClaim>,
    notices: Receiver<(String, JobNotice)>,
    /// The notice of the last crashed run. Only a job that starts reports it.
    crash: Option<JobNotice>,
    record: Record,
    has_started: bool,
    /// Whether the server still had the hold when the job ended. Only `--hold-at-least` asks.
    was_held_at_exit: Option<bool>,
    /// Whether a loss has been reported, after which a successful release is not.
    is_loss_reported: bool,
    cleanup: Cleanup<'a>,
}

impl<'a> Round<'a> {
    fn new(setup: &'a Setup<'a>, wait: WaitPlan) -> Self {
        setup.client.is_contended.set(false);
        let has_own_limit = setup.plan.args.wait_options.wait.is_some_and(|limit| !limit.is_zero());
        let (listener, notices) = mpsc::channel();
        let claim =
            setup.job.clone().map(|job| JobClaim::new(job.with_listener(listener)).with_own_limit(has_own_limit));
        let patience = claim.as_ref().and_then(JobClaim::end_timeout);
        Self {
            setup,
            wait,
            hold: Hold::Nothing,
            acquired: wait.start,
            claim,
            notices,
            crash: None,
            record: Record::Nothing,
            has_started: false,
            was_held_at_exit: None,
            is_loss_reported: false,
            cleanup: Cleanup::new(&setup.client, &setup.plan.request, Some(wait)).with_patience(patience),
        }
    }

    /// All phases but the release.
    async fn work(&mut self) -> Result<Outcome, Stop> {
        let Setup { plan, client, limits: Limits { grace, url_limit, .. }, .. } = self.setup;
        interruptible(client.main_loop, client.main_loop.sleep(self.wait.start)).await?;
        let Started { job, waited, at_most } = self.start().await.inspect_err(|_| self.take_notices())?;

        let on_lost = plan.args.on_lost;
        let watchdog = Watchdog::new(on_lost, *grace, at_most).with_url_limit_after(url_limit.map(|_| waited));
        let allows_daemons = plan.leader_value.is_none();
        let rules = Rules { watchdog, on_lost, grace: *grace, allows_daemons, acquired: self.acquired };
        let mut hold = OwnHold::new(client, &mut self.hold, self.acquired);
        let mut outcome = Supervisor::new(client.main_loop, client.reporter, job, &mut hold, rules).run().await?;
        self.is_loss_reported = outcome.lost;
        if outcome.was_asked_to_end || outcome.wrapper_died {
            self.cleanup.hurry();
        }

        self.record_end(Some(outcome.final_ending()), "the end of the command").await;
        if let Some(least) = plan.args.hold_at_least.filter(|_| !outcome.lost && !outcome.wrapper_died) {
            self.keep_lock(self.acquired.after(least), &mut outcome).await?;
        }
        Ok(outcome)
    }

    fn take_notices(&mut self) {
        let mut mismatch = None;
        for (_, notice) in self.notices.try_iter() {
            match notice {
                JobNotice::Mismatch(warning) => mismatch = Some(warning),
                JobNotice::Crash(_) => self.crash = Some(notice),
                JobNotice::HolderUnchecked(_) => self.setup.client.reporter.report(&Event::Notice(&notice.to_string())),
                // The phases report outages in their own words.
                _ => {}
            }
        }
        if let Some(warning) = mismatch {
            self.setup.client.reporter.report(&Event::Notice(&warning));
        }
    }

    /// Acquires the lock and starts the job, and begins again after each error that the claim allows.
    async fn start(&mut self) -> Result<Started<'a>, Stop> {
        let Client { main_loop, reporter, .. } = &self.setup.client;
        let mut has_warned = false;
        loop {
            let failure = match self.try_start().await {
                Err(Stop::Failed(failure)) => failure,
                result => return result,
            };

            let Some((claim, error)) = self.claim.as_mut().zip(failure.cause.clone()) else {
                return Err(failure.into());
            };
            let decided = main_loop.within(self.wait.end(), claim.pause_after(error));
            let pause = interruptible(main_loop, decided).await?.and_then(Result::ok);
            let Some(pause) = pause.filter(|pause| now().after(*pause) < self.wait.end()) else {
                return Err(failure.into());
            };

            if !pause.is_zero() && !std::mem::replace(&mut has_warned, true) {
                reporter.warn(&format!("trying again: {}", failure.message));
            }
            self.hold = Hold::Nothing;
            self.record = Record::Nothing;
            interruptible(main_loop, main_loop.sleep(now().after(pause))).await?;
        }
    }

    async fn try_start(&mut self) -> Result<Started<'a>, Stop> {
        let Setup { plan, client, .. } = self.setup;
        let held_variable = OuterHolds::from_env().variable_for_job(&plan.request, &client.locks, &client.backend)?;
        self.hold = match acquire(client, &plan.request, self.wait, self.claim.as_mut()).await {
            Ok(hold) => hold,
            Err(stop) => return Err(self.explain_refusal(stop).await?),
        };
        self.acquired = now();

        // The library measures the URL's hold limit from the grant of the first lock, and with `--all` that grant can
        // be long ago. The supervisor doesn't poll the deadlines of local holds, so pass it the time that is left.
        let is_polled = !client.capabilities.local || self.setup.limits.lease.is_some();
        let at_most = self
            .setup
            .limits
            .at_most
            .map(|most| if is_polled { most } else { self.hold.remaining().fold(most, Ord::min) });
        let limit_end = self.acquired.after(at_most.unwrap_or(Duration::MAX));
        // A physical name means exactly one file or key, and nobody takes an election for a reader-writer lock.
        if !plan.args.kind.physical && plan.leader_value.is_none() {
            other_kind::check(client, &plan.request, self.wait).await?;
        }
        interruptible(client.main_loop, self.await_full_lease()).await??;
        self.record_start(limit_end).await?;
        let waited = now().since(self.wait.start);
        self.take_notices();
        if let Some(crash) = &self.crash {
            client.reporter.warn(&crash.to_string());
        }
        let job = self.start_job(held_variable, waited, limit_end)?;
        Ok(Started { job, waited, at_most })
    }

    /// Asks the claim what it means that others hold the lock.
    async fn explain_refusal(&mut self, stop: Stop) -> Result<Stop, Stop> {
        let Setup { client, tick, .. } = self.setup;
        let (Stop::NotAcquired { waited, holders, .. }, Some(claim)) = (&stop, &mut self.claim) else {
            return Ok(stop);
        };
        // Only the record can tell a skip from a missed tick.
        let winner = client.allow_for_distance(self.wait.start.after(WINNER_TIMEOUT));
        let winner = self.wait.limit.map_or(winner, |_| self.wait.overrun(1).min(winner));
        let least = if tick.is_some() { client.allow_for_distance(now().after(MIN_START_TIMEOUT)) } else { Time::ZERO };
        let deadline = self.wait.overrun(2).max(least);
        let confirmed = client.main_loop.within(deadline, claim.confirm_refusal(winner));
        let timed_out = || not_started(Code::Unavailable, "timed out reading its last run");
        let no_run = interruptible(client.main_loop, confirmed).await?.ok_or_else(timed_out)??;
        // A check that comes too late refuses nothing.
        let checked = client.main_loop.within(deadline, claim.check_holder(&no_run));
        interruptible(client.main_loop, checked).await?.transpose()?;
        match no_run {
            NoRun::Held(..) => Ok(stop),
            NoRun::Recent(run) => Ok(skip(self.setup, self.wait, self.claim.as_ref(), &run)),
            NoRun::Missed(..) => {
                let tick = tick.as_deref().unwrap_or_default();
                client.reporter.report(&Event::Missed { tick, waited: *waited, inspection: holders.as_deref() });
                Ok(Stop::Exit(Code::NotAcquired.into()))
            }
        }
    }

    /// Waits for the first renewal if the lease is so short that the job would be signalled at once.
    async fn await_full_lease(&self) -> Result<(), Failure> {
        let Setup { client, limits, .. } = self.setup;
        let Some(needed) = limits.lease_needed_to_start() else { return Ok(()) };
        let hold_limit = limits.url_limit.unwrap_or(Duration::MAX);
        let deadline = self.wait.overrun(3);
        loop {
            // With `--all`, the wait may have used up the hold limit of the earlier locks, which looks like a short
            // lease. Once a first renewal is overdue, wait only for those with less time than that limit must leave.
            let time = now();
            let is_overdue = time >= deadline.min(self.acquired.after(FIRST_RENEWAL_TIMEOUT));
            let left_to_earlier =
                if is_overdue { hold_limit.saturating_sub(time.since(self.wait.start)) } else { needed };
            if !self.hold.needs_first_renewal(needed, needed.min(left_to_earlier)) || self.hold.loss().is_some() {
                return Ok(());
            }
            if time >= deadline {
                return Err(not_started(Code::Unavailable, "timed out waiting for the first renewal of the lease"));
            }
            client.main_loop.sleep(deadline.min(time.after(FIRST_RENEWAL_TIMEOUT / 16))).await;
        }
    }

    /// If this fails, the command must not run, because other machines wouldn't know of the run.
    async fn record_start(&mut self, limit_end: Time) -> Result<(), Stop> {
        let Setup { plan, client, .. } = self.setup;
        let main_loop = client.main_loop;
        let deadline = client.allow_for_distance(self.wait.end().min(limit_end)).max(now().after(MIN_START_TIMEOUT));
        let write = Record::begin(plan, &client.locks, &self.hold, self.claim.as_mut());
        let mut write = Box::pin(record::explain_delay(client, "the start of the command", write));
        let written = match interruptible(main_loop, main_loop.within(deadline, write.as_mut())).await {
            Ok(written) => written.ok_or_else(|| not_started(Code::Unavailable, "timed out recording its start"))??,
            Err(stop) => {
                // The server may still publish the term, and only a term that is known can be withdrawn. So wait
                // briefly for the answer.
                if plan.leader_value.is_some()
                    && let Some(Ok(Ok(record))) = self.cleanup.step(write).await
                {
                    self.record = record;
                }
                return Err(stop);
            }
        };
        drop(write);
        self.record = written.map_err(|run| skip(self.setup, self.wait, self.claim.as_ref(), &run))?;
        Ok(())
    }

    fn start_job(
        &mut self,
        held_variable: String,
        waited: Duration,
        limit_end: Time,
    ) -> Result<ProcessTree<'a>, Failure> {
        let Setup { plan, client, file, .. } = self.setup;
        let backend = client.locks.backend_kind();
        let token = self.hold.token();
        let owner = self.hold.list(Guard::owner_id);
        client.reporter.report(&Event::Acquired { backend, waited, token, owner: &owner });
        client.reporter.flush_briefly();

        let own_variables = plan.args.variables.iter().map(|(name, value)| (name.as_str(), Some(value.clone())));
        let mut variables: Vec<_> = own_variables.collect();
        variables.append(&mut variables::for_job(client, &self.hold, self.setup.tick.clone(), held_variable));

        // Check as late as possible. If this process was stopped, or recording the start was slow, the hold may be
        // over, and the command would start beside the next holder.
        if let Some(reason) = self.hold.loss().or((now() >= limit_end).then_some(LossReason::HoldLimit)) {
            let failure = not_started(Code::Lost, &reason.to_string());
            return Err(Failure { cause: Some(Error::lost(reason)), ..failure });
        }

        let command = &plan.args.command;
        let may_restart = plan.restarts;
        let inherited = if plan.args.close { &[] } else { self.hold.guards() };
        let launch = Launch { file, command, variables: &variables, inherited, deadline: limit_end, may_restart };
        let job = ProcessTree::start(&client.main_loop.host, &launch)
            .map_err(|error| program::start_failure(&command[0], error))?;

        self.has_started = true;
        self.cleanup.restart();
        Ok(job)
    }

    /// `None` means that the command never started.
    async fn record_end(&mut self, ending: Option<Ending>, what: &str) {
        if let Some(ending) = ending {
            self.record.note_end(ending, &self.hold);
        }
        self.cleanup.record(what, self.record.write_end(self.claim.as_ref())).await;
    }

    /// Waits for `--hold-at-least`.
    async fn keep_lock(&mut self, until: Time, outcome: &mut Outcome) -> Result<(), Failure> {
        let client = &self.setup.client;
        if now() < until {
            // A lock on a server may be lost long before a renewal or the release detects the loss. Query the server
            // now, to learn whether such a loss happened before or after the command exited.
            if !client.capabilities.local {
                self.was_held_at_exit = self.cleanup.step(self.hold.confirm()).await.flatten();
            }
            // A lost lock keeps nobody out, so there is nothing to wait for.
            let rest = client.main_loop.sleep(if self.was_held_at_exit == Some(false) { now() } else { until });
            if let Err(signal) = client.main_loop.unless_interrupted(Suspend::Wrapper, rest).await? {
                outcome.ending = Ending::Signal(signal);
                self.cleanup.hurry();
            }
            self.cleanup.restart();
        } else if matches!(self.record, Record::EndedJob(_)) {
            // The option has had no effect, so the usual rule for the end of a run applies.
            return Ok(());
        }

        if let Some(reason) = self.hold.loss() {
            outcome.lost = self.was_held_at_exit == Some(false);
            self.report_late_loss(&reason, outcome.lost);
        }
        Ok(())
    }

    /// Reports a loss that was noticed after the job ended. If the job may have run without the lock, first kills the
    /// processes that it left behind.
    fn report_late_loss(&mut self, reason: &LossReason, affects_job: bool) {
        let reporter = self.setup.client.reporter;
        if affects_job
            && self.setup.plan.args.on_lost == OnLost::Kill
            && let Some(warning) = &platform::kill_leftovers(Time::ZERO)
        {
            reporter.warn(warning);
        }
        reporter.report(&Event::Lost { reason, held: now().since(self.acquired) });
        self.is_loss_reported = true;
    }

    /// Reports the answer to the release, if one has come. Returns whether the command fails as lost.
    fn judge_release(&mut self, answer: Option<Release>) -> bool {
        let reported = match &answer {
            Some(Release::AlreadyLost(reason)) => Some(reason),
            Some(Release::Released) | None => None,
        };
        let found_at_exit = reported.filter(|_| self.was_held_at_exit == Some(false)).cloned();
        if let Some(reason) = found_at_exit.or_else(|| self.record.fatal_loss(reported)) {
            let affects_job = self.was_held_at_exit != Some(true);
            self.report_late_loss(&reason, affects_job);
            return affects_job;
        }

        let Setup { plan, client: Client { reporter, .. }, .. } = self.setup;
        match &answer {
            Some(Release::Released) => reporter.report(&Event::Released { held: now().since(self.acquired) }),
            Some(Release::AlreadyLost(reason)) => {
                reporter.warn(&record::describe_harmless_loss(&plan.request.shown(), reason));
            }
            None => {}
        }
        false
    }

    /// The only way out of a round. Returns how it has ended.
    async fn release(mut self, mut result: Result<Outcome, Stop>, is_last: bool) -> Result<Ending, Failure> {
        let Client { reporter, main_loop, is_contended, .. } = &self.setup.client;
        // An exit frees an inherited lock too, and faster. But only an unlock can begin a free turn for pollers.
        let may_unlock = || is_contended.get() && main_loop.host.is_childless();
        match &result {
            // Processes that the job left behind share the lock, as with flock(1). Unlocking would take it from them.
            Ok(outcome) if outcome.has_inherited_lock && !outcome.lost && !may_unlock() => {
                std::mem::forget(take(&mut self.hold))
            }
            Ok(_) => {}
            Err(stop) => {
                if matches!(stop, Stop::Exit(Ending::Signal(_))) {
                    self.cleanup.hurry();
                }
                if self.has_started {
                    self.record_end(Some(Code::Internal.into()), "the end of the command").await;
                } else {
                    self.record_end(None, "that the command was not started").await;
                }
                if matches!(stop, Stop::Failed(Failure { code: Code::Unavailable, .. })) {
                    self.cleanup.hurry();
                }
            }
        }

        let released = self.cleanup.release(take(&mut self.hold), is_last).await;
        if let Err(reason) = &released {
            reporter.report(&Event::Unreleased { held: now().since(self.acquired), reason });
        }
        if let Ok(outcome) = &mut result {
            if !self.is_loss_reported {
                outcome.lost = self.judge_release(released.ok());
            }
            if outcome.lost
                && let Record::EndedJob(end) = &mut self.record
            {
                self.cleanup.record("that the run lost its lock", end.record_loss(Some(Code::Lost as u32))).await;
            }
        }

        if is_last {
            self.cleanup.close(matches!(result, Err(Stop::NotAcquired { .. }))).await;
        }
        result.map_or_else(|stop| stop.conclude(reporter), |outcome| Ok(outcome.final_ending()))
    }
}

/// Reports that the job is skipped because of `run`. The success of its own tick counts as the job's.
fn skip(setup: &Setup<'_>, wait: WaitPlan, claim: Option<&JobClaim>, run: &LastRun) -> Stop {
    let is_own_tick = claim.is_some_and(|claim| claim.is_run_of_tick(run));
    let ending = if is_own_tick && run.succeeded == Some(true) { Ending::Own(0) } else { wait.conflict };
    let is_failure = is_own_tick && ending.status() != 0;
    let is_exhausted = setup.plan.args.max_attempts.is_some_and(|most| run.attempts >= most);
    let has_ended = !matches!(run.state, JobState::Running | JobState::Unfinished);
    // A crashed run has no duration, so its start counts.
    let since_end = run.ago.saturating_sub(run.duration.unwrap_or_default());
    let is_late = is_own_tick && setup.plan.args.schedule.is_some() && has_ended && since_end > LATE_SKIP;
    setup.client.reporter.report(&Event::Skipped { run, is_failure, is_exhausted, is_late });
    Stop::Exit(ending)
}

fn not_started(code: Code, why: &str) -> Failure {
    Failure::new(code, format!("the command was not started: {why}"))
}
