//! The checkers on small histories: each exception applies only within its guarantee.

mod conditions;

use std::time::Duration;

use pilotman_simulator::history::{Answer, Checker, Claim, Entry, Event, Fault, Guarantees, History, Mode};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const GUARANTEES: Guarantees = Guarantees {
    lease: Some(ms(3000)),
    heartbeat: ms(0),
    loss_notice: ms(1000),
    linger: ms(3000),
    cleanup: ms(100),
    recovery: ms(4000),
    reaction: ms(10),
    repair: ms(1000),
    overtaking: None,
    requests_at_once: 1,
    is_overloaded: false,
};
const SESSIONS: Guarantees = Guarantees { lease: None, heartbeat: ms(1000), loss_notice: ms(2000), ..GUARANTEES };
const JOB: Mode = Mode::Job { tick: 0, at_least: ms(5000) };

/// Events with their time and process. Each process makes one call, which has the process's number.
type Events = Vec<(u64, usize, Event)>;

fn call(process: usize, mode: Mode, limit: Option<u64>, (begun, answered): (u64, u64), answer: Answer) -> Events {
    let called = Event::Called { call: process as u64, lock: "x".to_owned(), mode, limit: limit.map(ms) };
    vec![(begun, process, called), (answered, process, Event::Answered(process as u64, answer))]
}

fn hold(process: usize, mode: Mode, token: Option<u64>, from: u64, to: u64) -> Events {
    let mut events = call(process, mode, None, (from, from), Answer::Acquired(token));
    events.push((to, process, Event::Released(process as u64)));
    events
}

fn mutex(process: usize, from: u64, to: u64) -> Events {
    hold(process, Mode::Exclusive, None, from, to)
}

fn event(process: usize, at: u64, event: Event) -> Events {
    vec![(at, process, event)]
}

fn fault(process: usize, fault: Fault, at: u64, length: u64) -> Events {
    event(process, at, Event::Fault(fault, ms(length)))
}

fn message(process: usize, at: u64) -> Events {
    fault(process, Fault::Message, at, 0)
}

fn refused(process: usize, at: u64) -> Events {
    call(process, Mode::Exclusive, Some(0), (at, at + 10), Answer::Contended)
}

fn down() -> Answer {
    Answer::Failed("down".to_owned())
}

fn lost(at: u64) -> Events {
    [&mutex(0, 0, 0)[..2], &event(0, at, Event::Lost(0))].concat()
}

/// The server has only this claim from `from` to `to`.
fn claim(process: usize, is_hold: bool, from: u64, to: u64) -> Events {
    let claims = |claims| Event::Claims("x".to_owned(), claims);
    vec![(from, process, claims(vec![Claim { process, is_hold }])), (to, process, claims(Vec::new()))]
}

/// Makes a call a second one of process 0.
fn in_process_0(events: Events) -> Events {
    events.into_iter().map(|(at, _, event)| (at, 0, event)).collect()
}

#[track_caller]
fn expect(expected: Option<Checker>, events: &[Events]) {
    expect_with(GUARANTEES, expected, events);
}

#[track_caller]
fn expect_with(guarantees: Guarantees, expected: Option<Checker>, events: &[Events]) {
    let entry = |(at, process, event)| Entry { at: ms(at), process: Some(process), event };
    let mut entries: Vec<_> = events.concat().into_iter().map(entry).collect();
    entries.sort_by_key(|entry| entry.at);
    let violations = History { guarantees, entries }.check();
    let checkers: Vec<_> = violations.iter().map(|violation| violation.checker).collect();
    assert_eq!(checkers, expected.as_slice(), "{violations:?}");
}

#[test]
fn only_compatible_holds_may_overlap() {
    let shared = |process, mode| hold(process, mode, None, process as u64, 100);
    let overlap = Some(Checker::Overlap);
    expect(None, &[mutex(0, 0, 100), mutex(1, 100, 200)]);
    expect(overlap, &[mutex(0, 0, 101), mutex(1, 100, 200)]);
    expect(None, &[shared(0, Mode::Read), shared(1, Mode::Read), shared(2, Mode::UpgradeableRead)]);
    expect(overlap, &[shared(0, Mode::UpgradeableRead), shared(1, Mode::UpgradeableRead)]);
    expect(overlap, &[shared(0, Mode::Read), shared(1, Mode::Exclusive)]);
    expect(None, &[0, 1].map(|process| shared(process, Mode::Permit(2))));
    expect(overlap, &[0, 1, 2].map(|process| shared(process, Mode::Permit(2))));
}

#[test]
fn excused_holder_must_stop_in_time() {
    let (next, overlap) = (mutex(1, 500, 600), Some(Checker::Overlap));
    for (kind, length, last_moment) in [(Fault::Paused, 4000, 4110), (Fault::Revoked, 0, 1100)] {
        expect(None, &[mutex(0, 0, last_moment), fault(0, kind, 100, length), next.clone()]);
        expect(overlap, &[mutex(0, 0, last_moment + 1), fault(0, kind, 100, length), next.clone()]);
        expect(overlap, &[mutex(0, 0, last_moment), fault(2, kind, 100, length), next.clone()]);
    }
    expect(overlap, &[mutex(0, 0, 700), fault(0, Fault::Unreachable, 100, 4000), next.clone()]);
    expect(None, &[mutex(0, 0, 0)[..2].to_vec(), fault(0, Fault::Crashed, 100, 0), next]);
}

#[test]
fn tokens_rise_and_fences_follow_them() {
    let (first, second) = (hold(0, Mode::Exclusive, Some(5), 0, 10), hold(1, Mode::Exclusive, Some(6), 20, 30));
    expect(Some(Checker::Tokens), &[first.clone(), hold(1, Mode::Exclusive, Some(5), 20, 30)]);
    let with_writes = |writes: [Event; 2]| {
        let [early, late] = writes;
        [first.clone(), second.clone(), event(1, 25, early), event(0, 26, late)]
    };
    expect(None, &with_writes([Event::WriteAccepted(1), Event::WriteRefused(0)]));
    expect(Some(Checker::Fence), &with_writes([Event::WriteAccepted(1), Event::WriteAccepted(0)]));
    expect(Some(Checker::Fence), &with_writes([Event::WriteRefused(1), Event::WriteRefused(0)]));
}

#[test]
fn only_a_pause_excuses_a_late_timeout() {
    let wait = |answered| call(1, Mode::Exclusive, Some(1000), (0, answered), Answer::Contended);
    let (holder, timeouts) = (mutex(0, 0, 9000), Some(Checker::Timeouts));
    expect(None, &[holder.clone(), wait(1060)]);
    expect(timeouts, &[holder.clone(), wait(1061)]);
    expect(timeouts, &[holder.clone(), wait(900)]);
    expect(timeouts, &[holder.clone(), wait(2000), fault(1, Fault::Unreachable, 0, 2000)]);
    expect(None, &[holder, wait(2000), fault(1, Fault::Paused, 0, 2000)]);
    expect(timeouts, &[event(0, 5000, Event::Closed(ms(4500)))]);
}

#[test]
fn lock_lingers_only_until_a_lost_release_is_repeated() {
    let found = |at| event(0, at, Event::Found("x".to_owned()));
    let attempt: fn(u64) -> Events = |at| refused(1, at);
    for (checker, sign) in [(Checker::Contention, attempt), (Checker::Leftovers, found)] {
        for (faults, last_moment) in [
            (vec![], 200),
            (vec![message(0, 100)], 1200),
            (vec![message(0, 100), message(0, 1000)], 2100),
            (vec![fault(0, Fault::Crashed, 100, 0)], 3100),
            (vec![fault(0, Fault::Unreachable, 100, 3000)], 6100),
        ] {
            expect(None, &[mutex(0, 0, 100), faults.concat(), sign(last_moment)]);
            expect(Some(checker), &[mutex(0, 0, 100), faults.concat(), sign(last_moment + 1)]);
        }
    }
}

#[test]
fn call_of_another_process_is_a_rival_only_if_it_was_granted_or_queued() {
    let contention = Some(Checker::Contention);
    expect(contention, &[mutex(2, 0, 10), refused(1, 100), refused(0, 150)]);
    let failed = [call(1, Mode::Exclusive, None, (0, 500), down()), message(1, 0)].concat();
    for is_hold in [true, false] {
        expect(None, &[failed.clone(), claim(1, is_hold, 5, 100), refused(0, 100)]);
        expect(contention, &[failed.clone(), claim(1, is_hold, 5, 99), refused(0, 100)]);
    }
}

#[test]
fn own_unsettled_request_is_no_rival() {
    let check = |expected, other| {
        expect(expected, &[in_process_0(other), message(0, 5), claim(0, true, 5, 900), refused(0, 600)]);
    };
    check(Some(Checker::Contention), Vec::new());
    check(Some(Checker::Contention), call(1, Mode::Exclusive, Some(0), (0, 500), down()));
    check(Some(Checker::Contention), call(1, Mode::Exclusive, Some(0), (0, 700), down()));
    check(Some(Checker::Contention), mutex(1, 0, 500));
    check(None, mutex(1, 0, 700));
    check(None, call(1, Mode::Exclusive, None, (0, 700), Answer::Cancelled));
}

#[test]
fn old_refusal_proves_nothing() {
    let wait = call(1, Mode::Exclusive, Some(4000), (0, 4000), Answer::Contended);
    expect(Some(Checker::Contention), &[mutex(0, 0, 1000), wait.clone(), event(1, 5, Event::WaitRejected("full"))]);
    expect(None, &[mutex(0, 0, 3000), wait.clone()]);
    expect(None, &[mutex(0, 0, 1000), wait, message(1, 1000)]);
}

#[test]
fn error_needs_a_recent_fault() {
    let (failed, served) = (call(0, Mode::Exclusive, None, (5000, 5001), down()), Some(Checker::Served));
    expect(None, &[failed.clone(), fault(0, Fault::Unreachable, 0, 4000)]);
    expect(served, &[failed.clone(), fault(0, Fault::Unreachable, 0, 3999)]);
    let holder = |until| [mutex(1, 0, until), claim(1, true, 0, until)].concat();
    expect(None, &[failed.clone(), holder(6000), message(0, 2000)]);
    expect(served, &[failed.clone(), holder(6000), message(0, 1999)]);
    expect(served, &[failed.clone(), holder(4000), message(0, 2000)]);
    expect(served, &[failed[..1].to_vec()]);
}

#[test]
fn error_without_a_fault_needs_a_full_pool_a_rejection_or_a_short_timeout() {
    let (failed, served) = (call(0, Mode::Exclusive, Some(200), (100, 300), down()), Some(Checker::Served));
    let full = |from, to| [event(0, from, Event::PoolFull(true)), event(0, to, Event::PoolFull(false))].concat();
    expect(None, &[failed.clone(), full(0, 400)]);
    expect(None, &[failed.clone(), full(150, 160)]);
    expect(served, &[failed.clone(), full(0, 99)]);
    expect(None, &[failed.clone(), event(0, 150, Event::WaitRejected("down"))]);
    expect(served, &[failed.clone(), event(0, 150, Event::WaitRejected("another message"))]);
    expect(None, &[failed.clone(), event(0, 0, Event::RoundTrip(ms(26)))]);
    expect(served, &[failed, event(0, 0, Event::RoundTrip(ms(25))), event(1, 0, Event::RoundTrip(ms(26)))]);
}

#[test]
fn refused_login_fails_a_waiter_only_if_its_process_has_no_session() {
    let served = Some(Checker::Served);
    let failed = |limit| call(0, Mode::Exclusive, limit, (2000, 2010), down());
    let refusal = |process, at, has_session| event(process, at, Event::LoginRefused { has_session });
    expect(None, &[failed(None), refusal(0, 2005, false)]);
    expect(served, &[failed(None), refusal(0, 2005, true)]);
    expect(served, &[failed(None), refusal(1, 2005, false)]);
    expect(None, &[failed(Some(0)), refusal(0, 1000, true)]);
    expect(served, &[failed(Some(0)), refusal(0, 900, true)]);
}

const ORDERED: Guarantees = Guarantees { overtaking: Some(ms(1000)), ..SESSIONS };

#[test]
fn waiter_is_passed_over_only_for_a_limited_time() {
    for answer in [Answer::Acquired(None), Answer::Cancelled] {
        let waiter = call(0, Mode::Exclusive, None, (100, 9000), answer);
        expect_with(ORDERED, None, &[waiter.clone(), mutex(1, 0, 9000), refused(2, 5000)]);
        expect_with(ORDERED, None, &[waiter.clone(), mutex(1, 1100, 9000)]);
        expect_with(ORDERED, Some(Checker::Turns), &[waiter.clone(), mutex(1, 1101, 9000)]);
        expect_with(SESSIONS, None, &[waiter, mutex(1, 1101, 9000)]);
    }
    let next_in_queue = call(1, Mode::Exclusive, None, (5000, 9001), Answer::Acquired(None));
    expect_with(ORDERED, None, &[call(0, Mode::Exclusive, None, (100, 9000), Answer::Cancelled), next_in_queue]);
}

#[test]
fn fault_or_full_server_keeps_a_waiter_out_only_while_it_lasts() {
    let waiter = call(0, Mode::Exclusive, None, (0, 9000), Answer::Cancelled);
    let refusal = |process, at| event(process, at, Event::LoginRefused { has_session: true });
    for (hindrance, last_moment) in [
        (refusal(0, 2000), 3000),
        (refusal(0, 8000), 1000),
        (refusal(2, 500), 1000),
        (fault(0, Fault::Unreachable, 500, 1000), 5500),
        (fault(2, Fault::Unreachable, 500, 1000), 1000),
    ] {
        expect_with(ORDERED, None, &[waiter.clone(), hindrance.clone(), mutex(1, last_moment, 9000)]);
        expect_with(ORDERED, Some(Checker::Turns), &[waiter.clone(), hindrance, mutex(1, last_moment + 1, 9000)]);
    }
}

#[test]
fn lease_survives_two_lost_messages_or_a_short_outage() {
    let losses = Some(Checker::Losses);
    expect(losses, &[lost(5000)]);
    expect(losses, &[lost(1000), message(0, 100)]);
    expect(losses, &[lost(5000), message(0, 3000), message(0, 4000)]);
    expect(None, &[lost(5000), message(0, 3000), message(0, 4000), message(0, 4800)]);
    let outage = fault(0, Fault::Unreachable, 3500, 1000);
    expect(losses, &[lost(5000), outage.clone()]);
    expect(None, &[lost(5000), outage, event(0, 0, Event::Lease(0, ms(2000)))]);
    let race = |process, at| event(process, at, Event::LostRace("x".to_owned()));
    let overloaded = Guarantees { is_overloaded: true, ..GUARANTEES };
    expect(losses, &[lost(5000), race(0, 4100), race(0, 4300), race(0, 4600)]);
    expect_with(overloaded, losses, &[lost(5000), race(0, 100), race(1, 4100), race(0, 4300), race(0, 4600)]);
    expect_with(overloaded, None, &[lost(5000), race(0, 4100), race(0, 4300), race(0, 4600)]);
}

#[test]
fn session_is_lost_only_if_it_broke_or_hung_for_a_heartbeat() {
    expect_with(SESSIONS, None, &[lost(5000), fault(0, Fault::Revoked, 3000, 0)]);
    expect_with(SESSIONS, None, &[lost(5000), fault(0, Fault::Message, 4000, 1000)]);
    expect_with(SESSIONS, Some(Checker::Losses), &[lost(5000), fault(0, Fault::Revoked, 2900, 0)]);
    expect_with(SESSIONS, Some(Checker::Losses), &[lost(5000), fault(0, Fault::Message, 4000, 900)]);
}

#[test]
fn candidates_need_a_leader_after_the_faults() {
    let campaign = |until| call(0, Mode::Leader, None, (0, until), Answer::Cancelled);
    let outage = fault(0, Fault::Unreachable, 0, 1000);
    expect(None, &[campaign(5000), outage.clone()]);
    expect(Some(Checker::Leader), &[campaign(5001), outage.clone()]);
    expect(None, &[campaign(9000), outage.clone(), hold(1, Mode::Leader, None, 2000, 9000)]);
    expect(Some(Checker::Leader), &[call(0, Mode::Leader, None, (0, 1), Answer::Failed("down".to_owned())), outage]);
}

#[test]
fn tick_runs_only_once() {
    let (run, ticks) = (|process, at| hold(process, JOB, None, at, at + 10), Some(Checker::Ticks));
    expect(ticks, &[run(0, 0), run(1, 4999)]);
    expect(None, &[run(0, 0), run(1, 5000)]);
    expect(None, &[run(0, 0), fault(0, Fault::RecordsLost, 50, 0), run(1, 100)]);
    expect(ticks, &[run(0, 0), fault(0, Fault::Revoked, 5, 0), run(1, 100)]);
    expect(None, &[run(0, 0), fault(0, Fault::Revoked, 0, 0), run(1, 100)]);
}

/// Process 0 skips a tick, because the server has granted the lock to process 1.
fn skipped_for_winner(answered: u64, answer: Answer) -> Events {
    let skipped = call(0, JOB, None, (1010, 1020), Answer::Contended);
    [call(1, JOB, None, (1000, answered), answer), claim(1, true, 1005, 1500), skipped].concat()
}

#[test]
fn one_bad_reply_excuses_no_missed_tick() {
    let (reply, retries) = (message(1, 1005), Some(Checker::Retries));
    expect(Some(Checker::Ticks), &[skipped_for_winner(1500, Answer::Contended), reply.clone()]);
    expect(retries, &[skipped_for_winner(1500, down()), reply.clone()]);
    expect(retries, &[skipped_for_winner(7000, down()), reply.clone()]);
    expect(retries, &[call(1, JOB, None, (1000, 1500), down()), claim(1, true, 1005, 1500), reply]);
}

#[test]
fn faults_excuse_a_missed_tick_only_if_they_outlast_the_retries() {
    let (outage, retries) = (|length| fault(1, Fault::Unreachable, 1005, length), Some(Checker::Retries));
    expect(None, &[skipped_for_winner(6100, down()), outage(5000)]);
    expect(retries, &[skipped_for_winner(6100, down()), outage(2500)]);
    expect(retries, &[skipped_for_winner(5000, down()), outage(5000)]);
    expect(Some(Checker::Ticks), &[skipped_for_winner(6100, Answer::Contended), outage(5000)]);
    // Nobody has skipped for a process that never reached the server.
    expect(None, &[call(1, JOB, None, (1010, 1020), down()), outage(100)]);
}

#[test]
fn retries_last_for_a_long_lease_and_for_30_s_on_sessions() {
    let gives_up_after =
        |time: u64| [skipped_for_winner(1100 + time, down()), fault(1, Fault::Unreachable, 1005, time)];
    for guarantees in [Guarantees { lease: Some(ms(30_000)), ..GUARANTEES }, SESSIONS] {
        expect_with(guarantees, Some(Checker::Retries), &gives_up_after(29_000));
        expect_with(guarantees, None, &gives_up_after(30_000));
    }
}

#[test]
fn only_the_winners_crash_or_pause_excuses_a_missed_tick() {
    let missed = [skipped_for_winner(1500, down()), message(1, 1005)].concat();
    for (kind, answer) in [(Fault::Crashed, Answer::Cancelled), (Fault::Paused, down()), (Fault::RecordsLost, down())] {
        expect(None, &[skipped_for_winner(1500, answer.clone()), fault(1, kind, 1500, 0)]);
        let loser = call(2, JOB, None, (1000, 1500), answer);
        expect(Some(Checker::Retries), &[missed.clone(), loser, fault(2, kind, 1500, 0)]);
    }
}

#[test]
fn plain_hold_excuses_no_skip() {
    let skipped = call(0, JOB, None, (1000, 1010), Answer::Contended);
    expect(Some(Checker::Ticks), &[hold(1, Mode::Exclusive, None, 900, 1100), skipped]);
}

#[test]
fn earlier_tick_excuses_a_skip_only_if_it_may_have_run() {
    let earlier = Mode::Job { tick: 7, at_least: ms(5000) };
    let (run, skipped) = (hold(1, earlier, None, 0, 10), |at| call(0, JOB, None, (at, at + 10), Answer::Contended));
    expect(None, &[run.clone(), skipped(5000)]);
    expect(Some(Checker::Ticks), &[run.clone(), skipped(5001)]);
    for (answer, expected) in
        [(down(), Some(Checker::Ticks)), (Answer::Contended, Some(Checker::Ticks)), (Answer::Cancelled, None)]
    {
        expect(expected, &[run.clone(), call(2, earlier, None, (0, 5500), answer), message(2, 5400), skipped(6000)]);
    }
}

const PERIOD: u64 = 60_000;
const ONCE: Mode = Mode::Scheduled { period: ms(PERIOD), retries_failed: false };
const RETRIED: Mode = Mode::Scheduled { period: ms(PERIOD), retries_failed: true };

/// A loop's attempt at the first due time, which is answered this long after it.
fn attempt(process: usize, mode: Mode, after: u64, answer: Answer) -> Events {
    let due = event(process, PERIOD + after, Event::Due(process as u64, ms(PERIOD)));
    [due, call(process, mode, None, (0, PERIOD + after), answer)].concat()
}

/// Such an attempt whose work takes 100 ms.
fn work(process: usize, mode: Mode, after: u64) -> Events {
    let released = event(process, PERIOD + after + 100, Event::Released(process as u64));
    [attempt(process, mode, after, Answer::Acquired(None)), released].concat()
}

fn success(process: usize, mode: Mode, after: u64) -> Events {
    [event(process, PERIOD + after + 100, Event::Succeeded(process as u64)), work(process, mode, after)].concat()
}

fn concluded(is_lost: bool) -> Events {
    event(0, PERIOD + 5000, Event::Concluded { call: 0, is_lost })
}

#[test]
fn success_is_repeated_only_after_a_loss_or_a_stop() {
    let repeats = Some(Checker::Repeats);
    let twice = [success(0, RETRIED, 10), success(1, RETRIED, 9000)].concat();
    let outage = fault(0, Fault::Unreachable, PERIOD + 50, 8000);
    expect(repeats, &[twice.clone(), concluded(false), outage.clone()]);
    expect(None, &[twice.clone(), concluded(true), outage]);
    expect(repeats, &[twice.clone(), concluded(true)]);
    expect(None, &[twice.clone(), fault(0, Fault::Crashed, PERIOD + 200, 0)]);
    for kind in [Fault::Revoked, Fault::Paused, Fault::RecordsLost] {
        expect(None, &[twice.clone(), concluded(false), fault(0, kind, PERIOD + 200, 0)]);
        expect(repeats, &[twice.clone(), concluded(false), fault(0, kind, PERIOD - 200, 0)]);
    }
    for kind in [Fault::Revoked, Fault::Paused, Fault::Crashed] {
        expect(repeats, &[twice.clone(), concluded(false), fault(0, kind, PERIOD + 5001, 0)]);
    }
    expect(repeats, &[twice, concluded(false), fault(1, Fault::Revoked, PERIOD + 200, 0)]);
}

#[test]
fn failure_is_repeated_only_with_retry_failed() {
    let twice = |mode| [work(0, mode, 10), concluded(false), success(1, mode, 9000)].concat();
    expect(None, &[twice(RETRIED)]);
    expect(Some(Checker::Repeats), &[twice(ONCE)]);
    expect(Some(Checker::Repeats), &[twice(ONCE), fault(0, Fault::Revoked, PERIOD + 50, 0)]);
    expect(None, &[twice(ONCE), fault(0, Fault::Revoked, PERIOD + 5, 0)]);
}

#[test]
fn loop_serves_each_due_time() {
    let due_times = Some(Checker::DueTimes);
    expect(None, &[work(0, ONCE, 10)]);
    expect(due_times, &[work(0, RETRIED, 10)]);
    expect(due_times, &[attempt(0, ONCE, 10, down()), fault(0, Fault::Unreachable, PERIOD, 30_000)]);
    expect(due_times, &[call(0, ONCE, None, (0, PERIOD + 9000), Answer::Cancelled)]);
    let skipped_for_crash = |mode, is_hold| {
        [
            attempt(0, mode, 50, Answer::Contended),
            attempt(1, mode, 20, Answer::Cancelled),
            claim(1, is_hold, PERIOD + 5, PERIOD + 20),
            fault(1, Fault::Crashed, PERIOD + 20, 0),
        ]
    };
    expect(None, &skipped_for_crash(ONCE, true));
    expect(due_times, &skipped_for_crash(ONCE, false));
    expect(due_times, &skipped_for_crash(RETRIED, true));
}
