//! Each call arrives at 0, with an operation timeout of 2 s. Times are in milliseconds.

use super::Step::{Stay, TimedOut, Unpolled};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(2);
const WAIT: Wait = Wait::For(Duration::from_secs(1));
const BRIEF: Wait = Wait::No;

const HEALTHY: LineState = LineState {
    length: 1,
    last_answer: Time::ZERO,
    last_stall: Time::ZERO,
    silence: Duration::ZERO,
    brief_timeouts: 1,
};
/// The callers ahead are late, and the line is just short of long.
const STALLED: LineState = LineState { length: 512, last_stall: Time::NEVER, ..HEALTHY };
const LONG: LineState = LineState { length: 513, ..STALLED };
const SILENT: LineState = LineState { silence: TIMEOUT, ..STALLED };

fn at(milliseconds: u64) -> Time {
    Time::ZERO.after(Duration::from_millis(milliseconds))
}

fn call(wait: Wait, extension: &mut Extension) -> CallDeadline<'_> {
    CallDeadline::new(Time::ZERO, wait, wait == BRIEF, TIMEOUT, extension)
}

fn timer(set_for: u64, polled: u64) -> (Wakeup, Time) {
    (Wakeup { cause: WakeupCause::Timer, timer: at(set_for), late_poll: None }, at(polled))
}

fn late_slot(polled: u64) -> (Wakeup, Time) {
    (Wakeup { cause: WakeupCause::Slot, timer: Time::NEVER, late_poll: Some(at(polled)) }, at(polled))
}

#[test]
fn late_polls_move_the_deadline_by_the_rules() {
    let admitted = |since| Step::Admitted { since: at(since), is_used_up: false };
    let used_up = Step::Admitted { since: at(4000), is_used_up: true };
    let late = timer(2000, 4000);
    // The rule, the call, the line and the wakeups; then the last step and the deadline.
    let cases: &[(&str, Wait, LineState, &[_], Step, u64)] = &[
        ("before the timeout", WAIT, STALLED, &[timer(999, 999)], Stay, 1000),
        ("at the timeout", WAIT, STALLED, &[timer(1000, 1000)], TimedOut, 1000),
        ("a wait's late slot", WAIT, HEALTHY, &[late_slot(3000)], admitted(0), 1000),
        ("a wait's late timer", WAIT, STALLED, &[timer(1000, 3000)], TimedOut, 1000),
        ("at a brief call's limit", BRIEF, STALLED, &[timer(2000, 2000)], TimedOut, 2000),
        ("not quite late", BRIEF, STALLED, &[timer(2000, 2100)], TimedOut, 2000),
        ("1: a late slot", BRIEF, HEALTHY, &[late_slot(3000)], admitted(3000), 5000),
        ("2: late alone", BRIEF, HEALTHY, &[late], TimedOut, 2000),
        ("2: behind late callers", BRIEF, STALLED, &[late], Stay, 6000),
        ("3: the shortest hiccup", BRIEF, STALLED, &[timer(1000, 1101)], Stay, 2101),
        ("3: the longest hiccup", BRIEF, STALLED, &[timer(1000, 1999)], Stay, 2999),
        ("3: more than a hiccup", BRIEF, STALLED, &[timer(1000, 2000)], Stay, 4000),
        ("4: twice in a short line", BRIEF, STALLED, &[late, timer(6000, 8000)], Stay, 10_000),
        ("4: twice in a long line", BRIEF, LONG, &[late, timer(6000, 8000)], Unpolled, 6000),
        ("4: a slot in a long line", BRIEF, LONG, &[late, late_slot(8000)], admitted(8000), 10_000),
        ("5: a timer", BRIEF, SILENT, &[late], TimedOut, 2000),
        ("5: a slot", BRIEF, SILENT, &[late_slot(3000)], admitted(0), 2000),
        ("6: at the cutoff", BRIEF, STALLED, &[late, timer(6000, 36_000)], Stay, 38_000),
        ("6: after the cutoff", BRIEF, STALLED, &[late, timer(6000, 36_001)], Unpolled, 6000),
        ("6: a slot after the cutoff", BRIEF, STALLED, &[late, late_slot(36_001)], used_up, 6000),
    ];
    for &(rule, wait, line, wakeups, step, deadline) in cases {
        let mut extension = Extension::none();
        let mut call = call(wait, &mut extension);
        let mut last_step = None;
        for &(wakeup, now) in wakeups {
            last_step = Some(call.end_sleep(wakeup, Snapshot { now, line, is_connecting: false }));
        }
        assert_eq!((last_step, call.deadline(line)), (Some(step), at(deadline)), "{rule}");
    }
}

#[test]
fn caller_wakes_up_often_only_behind_late_ones() {
    let cases = [
        ("no limit", Wait::Forever, STALLED, 0, Time::NEVER),
        ("a wait", WAIT, STALLED, 500, at(1000)),
        ("the first check", BRIEF, HEALTHY, 0, at(1000)),
        ("nobody is late", BRIEF, HEALTHY, 1000, at(2000)),
        ("others are late", BRIEF, STALLED, 1000, at(1050)),
        ("just before the limit", BRIEF, STALLED, 1990, at(2000)),
        ("a long line", BRIEF, LONG, 1000, at(2000)),
        ("a silent server", BRIEF, SILENT, 0, at(2000)),
    ];
    for (case, wait, line, now, expected) in cases {
        let seen = Snapshot { now: at(now), line, is_connecting: false };
        assert_eq!(call(wait, &mut Extension::none()).begin_sleep(seen), expected, "{case}");
    }
}

#[test]
fn connecting_delays_only_a_brief_call_and_not_for_ever() {
    for (wait, polled, expected) in [(WAIT, 1000, TimedOut), (BRIEF, 33_999, Stay), (BRIEF, 34_000, TimedOut)] {
        let (wakeup, now) = timer(polled, polled);
        let seen = Snapshot { now, line: HEALTHY, is_connecting: true };
        assert_eq!(call(wait, &mut Extension::none()).end_sleep(wakeup, seen), expected, "{wait:?} at {polled}");
    }
}
