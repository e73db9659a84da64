//! Reader-writer locks.

use std::time::Duration;

use super::test_case;
use crate::api::{Kind, Wait};
use crate::case::Case;
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    test_case("rw", "multiple_readers_single_writer", &["rw_lock"], multiple_readers_single_writer),
    test_case("rw", "a_blocked_writer_waits_for_all_readers", &["rw_lock"], a_blocked_writer_waits_for_all_readers),
    test_case("rw", "blocked_readers_come_in_together", &["rw_lock"], blocked_readers_come_in_together),
    test_case("rw", "a_waiting_writer_goes_first", &["rw_lock", "writer_preference"], a_waiting_writer_goes_first),
    test_case("rw", "a_writer_that_gave_up_keeps_nobody_out", &["rw_lock"], a_writer_that_gave_up_keeps_nobody_out),
    test_case("rw", "many_readers", &["rw_lock"], many_readers),
    test_case("rw", "four_ways_to_read", &["rw_lock"], four_ways_to_read),
];

fn multiple_readers_single_writer(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    let first = one.reader(&name).take();
    let second = one.reader(&name).try_once().expect("readers from one client should coexist");
    let third = other.reader(&name).try_once().expect("readers from two clients should coexist");
    one.writer(&name).assert_contended();
    other.writer(&name).assert_contended();
    first.release();
    second.release();
    one.writer(&name).assert_contended();
    third.release();
    let writer = one.writer(&name).take();
    for client in [&one, &other] {
        client.reader(&name).assert_contended();
        client.writer(&name).assert_contended();
    }
    writer.release();
    other.reader(&name).take().release();
}

fn a_blocked_writer_waits_for_all_readers(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    for client in [&one, &other] {
        let first = one.reader(&name).take();
        let second = other.reader(&name).take();
        let writer = client.writer(&name).start_waiting();
        assert!(writer.is_waiting());
        first.release();
        assert!(writer.within(Duration::from_millis(100)).is_none(), "the remaining reader should block the writer");
        second.release();
        writer.hold_within(STEP_TIMEOUT).0.release();
    }
}

fn blocked_readers_come_in_together(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    let writer = one.writer(&name).take();
    let waiting =
        [one.reader(&name).start_waiting(), one.reader(&name).start_waiting(), other.reader(&name).start_waiting()];
    assert!(waiting.iter().all(|waiter| waiter.is_waiting()));
    writer.release();
    // All readers hold the lock at once.
    let readers = waiting.map(|waiter| waiter.hold_within(STEP_TIMEOUT).0);
    for reader in readers {
        reader.release();
    }
}

fn a_waiting_writer_goes_first(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    for client in [&one, &other] {
        let reader = one.reader(&name).take();
        let writer = client.writer(&name).start_waiting();
        for reading in [&one, &other] {
            // New readers still succeed until the writer has joined the queue.
            reading.reader(&name).wait_until_contended();
            reading.reader(&name).assert_times_out(Duration::from_millis(50));
        }
        assert!(writer.is_waiting());
        reader.release();
        let (writer, _) = writer.hold_within(STEP_TIMEOUT);
        writer.release();
        other.reader(&name).take().release();
    }
}

fn a_writer_that_gave_up_keeps_nobody_out(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    let reader = one.reader(&name).take();
    for client in [&one, &other] {
        client.writer(&name).assert_times_out(Duration::from_millis(50));
        client.writer(&name).start_waiting().cancel();
        // The cancelled writer is cleaned up in the background.
        one.reader(&name).take().release();
        other.reader(&name).take().release();
    }
    reader.release();
}

fn many_readers(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    let readers: Vec<_> = (0..100).map(|i| if i % 2 == 0 { &one } else { &other }.reader(&name).take()).collect();
    one.writer(&name).assert_contended();
    let writer = other.writer(&name).start_waiting();
    readers.into_iter().for_each(drop);
    writer.hold_within(STEP_TIMEOUT).0.release();
}

/// A read lock can be acquired with each of the four kinds of [`Wait`].
fn four_ways_to_read(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    for wait in [Wait::Try, Wait::For(STEP_TIMEOUT), Wait::Timeout(STEP_TIMEOUT), Wait::Forever] {
        let reader =
            client.reader(&name).get(wait).unwrap().unwrap_or_else(|| panic!("{wait:?} did not get a free lock"));
        client.writer(&name).assert_contended();
        reader.release();
    }
}
