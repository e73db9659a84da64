//! The checkers on small histories: each exception applies only within its guarantee.

use std::time::Duration;

use pilotman_simulator::history::{Answer, Checker, Entry, Event, Fault, Guarantees, History, Mode};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const GUARANTEES: Guarantees = Guarantees {
    lease: Some(ms(3000)),
    loss_notice: ms(1000),
    linger: ms(3000),
    cleanup: ms(100),
    recovery: ms(4000),
    reaction: ms(10),
    may_run_out_of_sessions: false,
    has_server_queue: false,
    has_races: false,
};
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

#[track_caller]
fn expect(expected: Option<Checker>, events: &[Events]) {
    let entry = |(at, process, event)| Entry { at: ms(at), process: Some(process), event };
    let mut entries: Vec<_> = events.concat().into_iter().map(entry).collect();
    entries.sort_by_key(|entry| entry.at);
    let violations = History { guarantees: GUARANTEES, entries }.check();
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
fn lock_lingers_only_after_a_fault() {
    let attempt = |at| call(1, Mode::Exclusive, Some(0), (at, at), Answer::Contended);
    let found = |at| event(0, at, Event::Found("x".to_owned()));
    for (checker, sign) in [(Checker::Contention, attempt as fn(u64) -> Events), (Checker::Leftovers, found)] {
        expect(None, &[mutex(0, 0, 100), sign(200)]);
        expect(Some(checker), &[mutex(0, 0, 100), sign(201)]);
        expect(None, &[mutex(0, 0, 100), fault(0, Fault::Message, 100, 0), sign(3100)]);
        expect(Some(checker), &[mutex(0, 0, 100), fault(0, Fault::Message, 100, 0), sign(3101)]);
    }
}

#[test]
fn errors_and_losses_need_a_fault() {
    let failed = call(0, Mode::Exclusive, None, (5000, 5001), Answer::Failed("down".to_owned()));
    expect(None, &[failed.clone(), fault(0, Fault::Unreachable, 0, 2000)]);
    expect(Some(Checker::Served), &[failed.clone(), fault(0, Fault::Unreachable, 0, 1999)]);
    expect(Some(Checker::Served), &[failed[..1].to_vec()]);
    let lost = [&mutex(0, 0, 0)[..2], &event(0, 5000, Event::Lost(0))].concat();
    let message = |at| fault(0, Fault::Message, at, 0);
    expect(Some(Checker::Losses), &[lost.clone(), message(3000)]);
    let race = |process, at| event(process, at, Event::LostRace("x".to_owned()));
    expect(Some(Checker::Losses), &[lost.clone(), race(0, 100), race(1, 4100), race(0, 4300), race(0, 4600)]);
    expect(None, &[lost.clone(), race(0, 4100), race(0, 4300), race(0, 4600)]);
    expect(None, &[lost, message(3000), message(4000)]);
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
fn tick_runs_once_or_somebody_gets_an_error() {
    let (run, ticks) = (|process, at| hold(process, JOB, None, at, at + 10), Some(Checker::Ticks));
    let attempt = |process, answer| call(process, JOB, None, (1000, 1010), answer);
    expect(ticks, &[run(0, 0), run(1, 4999)]);
    expect(None, &[run(0, 0), run(1, 5000)]);
    expect(None, &[run(0, 0), fault(0, Fault::RecordsLost, 50, 0), run(1, 100)]);
    expect(ticks, &[run(0, 0), fault(0, Fault::Revoked, 5, 0), run(1, 100)]);
    expect(None, &[run(0, 0), fault(0, Fault::Revoked, 0, 0), run(1, 100)]);
    let (skipped, outage) = (attempt(0, Answer::Contended), fault(1, Fault::Unreachable, 0, 2000));
    expect(ticks, &[skipped.clone(), attempt(1, Answer::Contended), outage.clone()]);
    expect(None, &[skipped.clone(), attempt(1, Answer::Failed("down".to_owned())), outage]);
    expect(None, &[skipped.clone(), attempt(1, Answer::Contended)[..1].to_vec(), fault(1, Fault::Crashed, 1005, 0)]);
    expect(None, &[skipped, hold(1, Mode::Job { tick: 7, at_least: ms(5000) }, None, 0, 10)]);
}
