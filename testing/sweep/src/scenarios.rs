//! The scenarios. The *subject* is the client behind the proxy; all others reach the server directly.

use std::io;
use std::time::Duration;

use crate::backends::LONGEST_LEASE;
use crate::case::{Case, ClientId};
use crate::exchange::Phase::{self, Acquire, End, Handoff, Login, Work};

/// The time for a waiter to join the server's queue, or to poll.
const QUEUE_TIME: Duration = Duration::from_millis(500);

/// The time for which a job with a tick only reads its record, in case the holder records a start. Then it queues.
const START_GRACE: Duration = Duration::from_secs(2);

/// How much longer than in the healthy run a phase lasts, if its target has not begun.
const TARGET_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for a candidate to notice a free lock. A lease that was left behind lasts longer.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(4);

/// The time between two ticks. An HTTP server's clock shows only seconds.
const TICK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// The phases to break. The first login is the same everywhere, and only a leader works long enough to renew.
    pub(crate) phases: &'static [Phase],
    pub(crate) run: fn(&mut Case<'_>) -> io::Result<()>,
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "election", phases: &[Acquire, Work, End], run: election },
    Scenario { name: "wait", phases: &[Acquire, Handoff, End], run: wait },
    Scenario { name: "job", phases: &[Acquire, End], run: job },
    Scenario { name: "tick", phases: &[Acquire, End], run: tick },
    Scenario { name: "takeover", phases: &[Acquire, Handoff], run: takeover },
    Scenario { name: "watch", phases: &[Acquire, Handoff], run: watch },
    Scenario { name: "attempt", phases: &[Login, Acquire, End], run: attempt },
];

/// Makes the server create its tables, scripts and containers, so that all later runs have the same exchanges.
pub(crate) fn warm_up(case: &mut Case<'_>) -> io::Result<()> {
    let client = case.start("first client", "run -w 30s --retry-unreachable --at-least 1h")?;
    let client = case.finish(client)?;
    case.verdict.require_run(&client);
    Ok(())
}

fn attempt(case: &mut Case<'_>) -> io::Result<()> {
    let subject = case.start_subject("run -n")?;
    end_job_once_started(case, subject)?;
    let subject = case.wait_for_exit(subject)?;
    case.verdict.require_no_rival(&subject);
    case.verdict.judge_run(&subject);
    require_free(case, "run")
}

fn wait(case: &mut Case<'_>) -> io::Result<()> {
    wait_with(case, "run -w 30s", QUEUE_TIME)
}

fn wait_with(case: &mut Case<'_>, arguments: &str, wait_time: Duration) -> io::Result<()> {
    let rival = case.start("rival", "run -n")?;
    case.wait_for_event(rival, "job-started")?;
    let subject = start_waiter(case, arguments, wait_time)?;

    case.enter(Handoff);
    case[rival].finish_job()?;
    end_job_once_started(case, subject)?;
    let (subject, rival) = (case.wait_for_exit(subject)?, case.wait_for_exit(rival)?);
    case.verdict.require_run(&rival);
    case.verdict.judge_run(&subject);
    require_free(case, "run")
}

/// Starts the subject behind a holder, and lets it wait for `wait_time` and until its target has begun.
fn start_waiter(case: &mut Case<'_>, arguments: &str, wait_time: Duration) -> io::Result<ClientId> {
    let subject = case.start_subject(arguments)?;
    case.wait_for_event(subject, "waiting")?;
    case.pause(wait_time)?;
    case.wait_up_to(TARGET_TIMEOUT, |case| !case.trace.lock().awaits_target())?;
    case.verdict.require(case[subject].output.starts() == 0, "two holders");
    Ok(subject)
}

fn job(case: &mut Case<'_>) -> io::Result<()> {
    // A shorter interval stands for the hour that would pass.
    two_machines(case, "run --skip-if-held --at-least 1h", "run --skip-if-held --at-least 100ms")
}

fn tick(case: &mut Case<'_>) -> io::Result<()> {
    two_machines(case, "run --skip-if-held --tick a", "run --tick b")
}

/// The holder records no start, like a winner that dies. So the subject must not skip, whichever of its reads fails.
fn takeover(case: &mut Case<'_>) -> io::Result<()> {
    wait_with(case, "run --skip-if-held --tick a -w 30s", START_GRACE + QUEUE_TIME)
}

/// The holder runs the subject's tick. A failed read must not look like a crash, for which the subject would repeat it.
fn watch(case: &mut Case<'_>) -> io::Result<()> {
    let rival = case.start("rival", "run --tick a")?;
    case.wait_for_event(rival, "job-started")?;
    let subject = start_waiter(case, "run --retry-failed --tick a -w 30s", QUEUE_TIME)?;

    case.enter(Handoff);
    let rival = case.finish(rival)?;
    let subject = case.finish(subject)?;
    case.verdict.judge_tick(&subject, &rival);
    require_free(case, "run --tick b")
}

fn two_machines(case: &mut Case<'_>, tick: &str, next: &str) -> io::Result<()> {
    // The second machine comes at the worst time: right after the break, when it may skip for a doubtful hold.
    let subject = case.start_subject(tick)?;
    case.wait("the job starts", |case| case.trace.lock().has_fired || case.has_started_or_exited(subject))?;
    let ends_first = case.has_started_or_exited(subject);
    if ends_first {
        end_job_once_started(case, subject)?;
        case.wait("the subject exits", |case| case.trace.lock().has_fired || case[subject].output.status.is_some())?;
    }
    let alone = case[subject].output.clone();
    case.verdict.require_no_rival(&alone);
    let rival = case.start("rival", tick)?;
    case[rival].finish_job()?;
    if !ends_first {
        end_job_once_started(case, subject)?;
    }
    let (subject, rival) = (case.wait_for_exit(subject)?, case.wait_for_exit(rival)?);
    case.verdict.judge_tick(&subject, &rival);

    case.pause(TICK_INTERVAL)?;
    if [subject, rival].iter().any(|client| client.starts() > 0 && client.code() == Some(0)) {
        let is_recorded = case.status()?["last_run"]["succeeded"] == true;
        case.verdict.require(is_recorded, "the job's success is not recorded");
    }
    require_free(case, next)
}

fn election(case: &mut Case<'_>) -> io::Result<()> {
    let subject = case.start_subject("elect --restart --value subject")?;
    case.wait_for_event(subject, "job-started")?;
    case.enter(Work);
    let alone = case[subject].output.clone();
    case.verdict.require_no_rival(&alone);
    case.verdict.require_of(&alone, alone.starts() > 0, "the only candidate gave up");

    let rival = case.start("rival", "elect --value rival")?;
    case.wait_for_event(rival, "waiting")?;
    let broken_phase = case.trace.lock().target.as_ref().map(|target| target.0.phase);
    case.pause(match broken_phase {
        // The healthy run shows one renewal. After a broken one, the term must outlast its lease.
        None => LONGEST_LEASE * 2 / 5,
        Some(Work) => LONGEST_LEASE,
        Some(_) => QUEUE_TIME,
    })?;
    let leader = case[subject].output.clone();
    if leader.has("lost") {
        case.verdict.require(case.verdict.permits_loss(&leader), "the leader lost its term");
    } else if leader.starts() > 0 {
        case.verdict.require(case[rival].output.starts() == 0, "two leaders");
        if broken_phase != Some(End) {
            let is_published = case.status()?["leader"]["value"] == "subject";
            case.verdict.require(is_published, "the leader's value is not published");
        }
    }

    case.enter(End);
    case[subject].terminate()?;
    case.wait_for_exit(subject)?;
    case.drain()?;
    if !case.wait_up_to(TAKEOVER_TIMEOUT, |case| case.has_started_or_exited(rival))? {
        note_leftover(case);
    }
    let rival = case.finish(rival)?;
    case.verdict.require_run(&rival);
    require_free(case, "run")
}

fn end_job_once_started(case: &mut Case<'_>, subject: ClientId) -> io::Result<()> {
    case.wait_for_event(subject, "job-started")?;
    case.enter(End);
    case[subject].finish_job()
}

/// Requires that a new client runs its job at once, or within a lease if a client has reported a leftover.
fn require_free(case: &mut Case<'_>, arguments: &str) -> io::Result<()> {
    case.drain()?;
    let next = case.start("next client", &format!("{arguments} -n"))?;
    let mut next = case.finish(next)?;
    if next.has("not-acquired") || next.has("missed") {
        if !note_leftover(case) {
            return Ok(());
        }
        let last =
            case.start("last client", &format!("{arguments} -w {}s", (LONGEST_LEASE + TAKEOVER_TIMEOUT).as_secs()))?;
        next = case.finish(last)?;
    }
    case.verdict.require_run(&next);
    Ok(())
}

/// Returns whether a client has reported the leftover.
fn note_leftover(case: &mut Case<'_>) -> bool {
    let is_reported = case.is_leftover_reported();
    case.verdict.require(is_reported, "the lock stayed held, and no client said so");
    case.verdict.has_reported_leftover = is_reported;
    is_reported
}
