//! What no lock can promise: each condition from both sides.

use super::*;

fn failed(message: &str) -> Answer {
    Answer::Failed(message.to_owned())
}

fn race(at: u64) -> Events {
    event(0, at, Event::LostRace("x".to_owned()))
}

#[test]
fn close_gets_a_heartbeat_more_on_sessions() {
    let closed = |took| [event(0, 6000, Event::Closed(ms(took)))];
    expect_with(SESSIONS, None, &closed(5100));
    expect_with(SESSIONS, Some(Checker::Timeouts), &closed(5101));
    expect(Some(Checker::Timeouts), &closed(4091));
}

#[test]
fn winner_may_fail_but_not_skip_if_its_faults_last_until_the_next_run() {
    let next_run = hold(2, Mode::Job { tick: 1, at_least: ms(5000) }, None, 9000, 9010);
    let check = |expected, answer, outage| {
        let outage = fault(1, Fault::Unreachable, 1005, outage);
        expect_with(SESSIONS, expected, &[skipped_for_winner(9500, answer), outage, next_run.clone()]);
    };
    check(None, down(), 6000);
    check(Some(Checker::Retries), down(), 5000);
    check(Some(Checker::Ticks), Answer::Contended, 6000);
}

#[test]
fn call_runs_out_of_time_only_behind_enough_calls_of_its_process() {
    let check = |expected, requests_at_once, ahead, answer| {
        let other = |id| in_process_0(call(id, Mode::Read, None, (0, 100), Answer::Acquired(None)));
        let last = call(0, Mode::Read, Some(200), (1, 201), answer);
        let events = [event(0, 0, Event::RoundTrip(ms(10))), (1..=ahead).flat_map(other).collect(), last];
        expect_with(Guarantees { requests_at_once, ..GUARANTEES }, expected, &events);
    };
    let behind = failed("behind this process's own lock requests");
    check(None, 1, 10, behind.clone());
    check(Some(Checker::Served), 1, 9, behind.clone());
    check(None, 2, 19, behind.clone());
    check(Some(Checker::Served), 2, 18, behind);
    check(Some(Checker::Served), 1, 10, down());
}

#[test]
fn attempt_ends_in_doubt_only_after_two_releases_of_its_process_or_a_slow_one() {
    let check = |expected, limit, others: Events| {
        expect(expected, &[call(0, Mode::Exclusive, limit, (0, 500), failed("may be what holds the lock")), others]);
    };
    let two = [mutex(1, 0, 100), mutex(2, 100, 200)].concat();
    check(None, Some(0), in_process_0(two.clone()));
    check(Some(Checker::Served), None, in_process_0(two.clone()));
    check(Some(Checker::Served), Some(0), two);
    check(Some(Checker::Served), Some(0), in_process_0(mutex(1, 0, 100)));
    check(None, Some(0), [in_process_0(mutex(1, 0, 100)), race(101)].concat());
    check(Some(Checker::Served), Some(0), [in_process_0(mutex(1, 0, 100)), race(99)].concat());
}

#[test]
fn lost_race_costs_a_renewal_two_round_trips() {
    let check = |expected, round_trip, races| {
        let distance = event(0, 0, Event::RoundTrip(ms(round_trip)));
        expect(expected, &[distance, lost(5000), message(0, 3000), message(0, 4000), races]);
    };
    check(None, 64, race(4800));
    check(Some(Checker::Losses), 63, race(4800));
    check(Some(Checker::Losses), 64, Vec::new());
}

#[test]
fn untaken_grant_is_a_rival_only_until_its_caller_is_dropped() {
    let check = |expected, dropped, granted| {
        let other = in_process_0(call(1, Mode::Exclusive, None, (101, dropped), Answer::Cancelled));
        expect(
            expected,
            &[call(0, Mode::Exclusive, Some(0), (100, 120), Answer::Contended), other, claim(0, true, granted, 130)],
        );
    };
    check(None, 110, 105);
    check(Some(Checker::Contention), 109, 105);
    check(Some(Checker::Contention), 125, 121);
}

#[test]
fn earlier_wait_refuses_only_a_wait_and_only_while_it_leaves_the_server() {
    let check = |expected, limit, begun, left| {
        let earlier = in_process_0(call(1, Mode::Exclusive, None, (0, 100), Answer::Cancelled));
        let later = call(0, Mode::Exclusive, Some(limit), (begun, begun + 10), Answer::Contended);
        expect(expected, &[earlier, claim(0, false, 5, 100), claim(0, true, 100, left), later]);
    };
    check(None, 10, 1100, 2000);
    check(Some(Checker::Contention), 10, 1101, 2000);
    check(Some(Checker::Contention), 10, 500, 499);
    check(Some(Checker::Contention), 0, 500, 2000);
}

#[test]
fn kept_locks_keep_a_waiter_out_only_while_they_have_all_sessions() {
    let waiter = call(0, Mode::Exclusive, None, (0, 9000), Answer::Cancelled);
    for (process, last_moment) in [(0, 3000), (2, 1000)] {
        let full = event(process, 2000, Event::NoSessionToSpare);
        expect_with(ORDERED, None, &[waiter.clone(), full.clone(), mutex(1, last_moment, 9000)]);
        expect_with(ORDERED, Some(Checker::Turns), &[waiter.clone(), full, mutex(1, last_moment + 1, 9000)]);
    }
}

#[test]
fn tick_is_missed_only_after_its_whole_wait_behind_a_stalled_holder() {
    let tick = |tick| Mode::Job { tick, at_least: ms(0) };
    let check = |expected, wait: u64, faults: &[Events]| {
        let winner = [call(1, tick(1), None, (1000, 50_000), Answer::Acquired(None)), claim(1, true, 1000, 50_000)];
        let missed = call(0, tick(1), None, (1000, 1000 + wait), failed("others kept the lock"));
        expect_with(SESSIONS, expected, &[hold(2, tick(0), None, 0, 10), winner.concat(), missed, faults.concat()]);
    };
    let faults = [fault(1, Fault::Paused, 1001, 40_000), fault(2, Fault::Crashed, 10, 0)];
    check(None, 35_000, &faults[..1]);
    check(Some(Checker::Served), 34_000, &faults[..1]);
    check(Some(Checker::Served), 35_000, &[]);
    check(None, 5000, &faults);
    check(Some(Checker::Served), 4900, &faults);
}

#[test]
fn fault_ends_a_hand_off_only_if_it_uses_up_its_first_lease() {
    let hand_off = event(0, 0, Event::HandedOff("x".to_owned(), ms(1500)));
    let check = |expected, outage, lost_at| {
        expect(expected, &[hand_off.clone(), fault(0, Fault::Unreachable, 1, outage), lost(lost_at)]);
    };
    check(None, 513, 1500);
    check(Some(Checker::Losses), 512, 1500);
    check(Some(Checker::Losses), 600, 1501);
    check(Some(Checker::Losses), 600, 700);
    expect(Some(Checker::Losses), &[hand_off, lost(1500)]);
}

#[test]
fn late_poll_gives_a_wait_no_time_and_excuses_only_the_error_that_names_it() {
    let check = |expected, unpolled, answered, answer| {
        let wait = call(0, Mode::Exclusive, Some(1000), (0, answered), answer);
        expect(expected, &[wait, event(0, 1000, Event::Unpolled(0, ms(unpolled)))]);
    };
    check(None, 2000, 3050, Answer::Acquired(None));
    check(Some(Checker::Timeouts), 2000, 3051, Answer::Acquired(None));
    check(Some(Checker::Timeouts), 90, 1141, Answer::Acquired(None));
    check(Some(Checker::Served), 2000, 3000, down());
    let polled_late = || Answer::Failed("polled late".into());
    check(None, 2000, 3000, polled_late());
    check(Some(Checker::Served), 90, 1090, polled_late());
}

#[test]
fn unpolled_wait_is_granted_only_until_its_timeout() {
    for (expected, granted) in [(None, 1150), (Some(Checker::Timeouts), 1170)] {
        let wait = call(0, Mode::Exclusive, Some(1000), (0, 3000), Answer::Acquired(None));
        expect(expected, &[wait, event(0, 1000, Event::Unpolled(0, ms(2000))), claim(0, true, granted, 4000)]);
    }
}
