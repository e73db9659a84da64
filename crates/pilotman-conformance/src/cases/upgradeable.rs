//! Tests upgradeable read locks.

use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, Release};

use super::test_case;
use crate::api::{Kind, Wait};
use crate::case::Case;
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    test_case("upgradeable", "readers_beside_one_upgradeable", &["upgradeable"], readers_beside_one_upgradeable),
    test_case("upgradeable", "upgrade_waits_for_readers", &["upgradeable"], upgrade_waits_for_readers),
    test_case("upgradeable", "an_upgrade_keeps_new_readers_out", &["upgradeable"], an_upgrade_keeps_new_readers_out),
    test_case("upgradeable", "a_second_upgrade_is_refused", &["upgradeable"], a_second_upgrade_is_refused),
    test_case(
        "upgradeable",
        "an_upgrade_that_timed_out_leaves_a_read",
        &["upgradeable"],
        an_upgrade_that_timed_out_leaves_a_read,
    ),
    test_case("upgradeable", "drop_releases_the_write", &["upgradeable"], drop_releases_the_write),
    test_case("upgradeable", "upgrade_while_watched", &["upgradeable"], upgrade_while_watched),
    test_case("upgradeable", "loss_after_an_upgrade", &["upgradeable", "loss", "lose"], loss_after_an_upgrade),
];

/// An upgradeable read coexists with readers, but excludes writers and other upgradeable reads.
fn readers_beside_one_upgradeable(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let reader = one.reader(&name).take();
    let upgradeable = one.upgradeable(&name).try_once().expect("a reader must not block an upgradeable read");
    let later_reader = other.reader(&name).try_once().expect("an upgradeable read must not block a reader");
    for client in [&one, &other] {
        client.upgradeable(&name).assert_contended();
        client.writer(&name).assert_contended();
    }
    upgradeable.release();
    let again = other.upgradeable(&name).take();
    one.upgradeable(&name).assert_contended();
    again.release();
    reader.release();
    later_reader.release();
}

/// Long enough for a server to report that there are readers, even on a busy machine.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(2);

fn upgrade_waits_for_readers(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let reader = other.reader(&name).take();
    let mut upgradeable = one.upgradeable(&name).take();
    assert!(!upgradeable.upgrade(Wait::Try), "a reader should block the upgrade");
    assert!(!upgradeable.upgrade(Wait::For(UPGRADE_TIMEOUT)), "a reader should block the upgrade");
    reader.release();
    assert!(upgradeable.upgrade(Wait::Try), "the upgrade should succeed without readers");
    for client in [&one, &other] {
        client.reader(&name).assert_contended();
        client.upgradeable(&name).assert_contended();
        client.writer(&name).assert_contended();
    }
    upgradeable.release();
    other.writer(&name).take().release();
}

fn an_upgrade_keeps_new_readers_out(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let reader = other.reader(&name).take();
    let mut upgradeable = one.upgradeable(&name).take();
    std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| {
            assert!(upgradeable.upgrade(Wait::For(STEP_TIMEOUT)));
            upgradeable
        });
        std::thread::sleep(crate::api::settle_time());
        if ctx.capabilities.writer_preference {
            // New readers still succeed until the upgrade has reached the backend.
            other.reader(&name).wait_until_contended();
        }
        assert!(!upgrade.is_finished(), "a reader should block the upgrade");
        reader.release();
        let upgraded = upgrade.join().unwrap();
        other.reader(&name).assert_contended();
        upgraded.release();
    });
}

fn a_second_upgrade_is_refused(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let mut upgradeable = client.upgradeable(&name).take();
    assert!(upgradeable.upgrade(Wait::Forever));
    for wait in [Wait::Try, Wait::For(STEP_TIMEOUT), Wait::Forever] {
        let error = upgradeable.try_upgrade(wait).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    }
    client.reader(&name).assert_contended();
    upgradeable.release();
}

/// After its upgrade times out, the guard still holds the upgradeable read.
fn an_upgrade_that_timed_out_leaves_a_read(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let reader = other.reader(&name).take();
    let mut upgradeable = one.upgradeable(&name).take();
    assert!(!upgradeable.upgrade(Wait::For(UPGRADE_TIMEOUT)));
    assert_eq!(upgradeable.state(), HoldState::Held);
    other.reader(&name).take().release();
    other.upgradeable(&name).assert_contended();
    reader.release();
    assert!(upgradeable.upgrade(Wait::Forever), "retrying the upgrade should succeed");
    upgradeable.release();
}

/// Dropping an upgraded guard releases the write lock.
fn drop_releases_the_write(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let mut upgradeable = one.upgradeable(&name).take();
    assert!(upgradeable.upgrade(Wait::Try));
    let waiter = other.reader(&name).start_waiting();
    assert!(waiter.is_waiting());
    drop(upgradeable);
    waiter.hold_within(STEP_TIMEOUT).0.release();
}

/// An upgrade succeeds after the holder has begun to watch for a loss, and is not reported as a loss.
fn upgrade_while_watched(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let mut upgradeable = client.upgradeable(&name).take();
    assert_eq!(upgradeable.lost_within(Duration::from_millis(50)), None);
    assert!(upgradeable.upgrade(Wait::Try));
    assert_eq!(upgradeable.lost_within(Duration::from_millis(50)), None, "an upgrade must not be reported as a loss");
    assert_eq!(upgradeable.state(), HoldState::Held);
    upgradeable.release();
}

fn loss_after_an_upgrade(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let lock = client.upgradeable(&name);
    let mut upgradeable = lock.take();
    assert!(upgradeable.upgrade(Wait::Try));
    assert_eq!(upgradeable.lost_within(Duration::from_millis(20)), None);
    if !ctx.lose(&lock, &upgradeable) {
        return;
    }
    upgradeable.lost_within(STEP_TIMEOUT).expect("the loss should be reported");
    assert!(matches!(upgradeable.try_release().unwrap(), Release::AlreadyLost(_)));
}
