//! Tests acquiring several mutexes at once.

use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, Release};

use super::{only, test_case};
use crate::case::{Case, Forms};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    test_case("all", "sorted_and_without_duplicates", &["mutex"], sorted_and_without_duplicates),
    test_case("all", "all_or_nothing", &["mutex"], all_or_nothing),
    test_case("all", "one_deadline_for_all", &["mutex"], one_deadline_for_all),
    test_case("all", "opposite_orders_do_not_deadlock", &["mutex"], opposite_orders_do_not_deadlock),
    test_case("all", "loss_of_one_is_told", &["mutex", "loss", "lose"], loss_of_one_is_told),
    only(
        Forms::Async,
        test_case("all", "a_dropped_wait_gives_back_what_it_had", &["mutex"], a_dropped_wait_gives_back_what_it_had),
    ),
];

fn sorted_and_without_duplicates(ctx: &Ctx) {
    let (client, base) = (ctx.client(), ctx.name());
    let name = |suffix: &str| format!("{base}{suffix}");
    let unsorted = [name("b"), name("é"), name("B"), name("a"), name("b")];
    let mut sorted = vec![name("B"), name("a"), name("b"), name("é")];
    sorted.sort_unstable();
    let all = ctx.handle().block_on(client.locks.acquire_all(&unsorted)).unwrap();
    assert_eq!(all.names().collect::<Vec<_>>(), sorted, "names should be sorted bytewise");
    assert_eq!(all.state(), HoldState::Held);
    sorted.iter().for_each(|name| client.mutex(name).assert_contended());
    assert_eq!(ctx.handle().block_on(all.release()).unwrap(), Release::Released);
    let unsorted: Vec<_> = unsorted.iter().map(String::as_str).collect();
    let lock = client.all(&unsorted);
    ctx.track(lock.kind().clone(), lock.name());
    let hold = lock.take();
    assert!(ctx.client().all(&unsorted).try_once().is_none());
    hold.release();
}

fn all_or_nothing(ctx: &Ctx) {
    let (one, other) = (ctx.client(), ctx.client());
    let (a, b, c) = (ctx.mutex_name(), ctx.mutex_name(), ctx.mutex_name());
    let blocker = other.mutex(&c).take();
    let all = one.all(&[&a, &b, &c]);
    for attempt in [&|| all.assert_contended(), &|| all.assert_times_out(Duration::from_millis(50))] as [&dyn Fn(); 2] {
        attempt();
        other.mutex(&a).take().release();
        other.mutex(&b).take().release();
    }
    blocker.release();
    one.all(&[&a, &b, &c]).take().release();
}

fn one_deadline_for_all(ctx: &Ctx) {
    let (one, other) = (ctx.client(), ctx.client());
    let (a, b) = (ctx.mutex_name(), ctx.mutex_name());
    let (first, second) = (other.mutex(&a).take(), other.mutex(&b).take());
    std::thread::scope(|scope| {
        // The first lock is released during the wait, but the second stays held. The exact time limit is checked
        // elsewhere, by tests with simulated time.
        scope.spawn(|| one.all(&[&a, &b]).assert_times_out(Duration::from_millis(400)));
        std::thread::sleep(Duration::from_millis(250));
        first.release();
    });
    second.release();
    other.mutex(&a).take().release();
}

fn opposite_orders_do_not_deadlock(ctx: &Ctx) {
    let (one, other) = (ctx.client(), ctx.client());
    let (a, b, c) = (ctx.mutex_name(), ctx.mutex_name(), ctx.mutex_name());
    std::thread::scope(|scope| {
        for (client, names) in [(&one, [&a, &b, &c]), (&other, [&c, &b, &a]), (&one, [&b, &c, &a])] {
            let names = names.map(String::as_str);
            scope.spawn(move || {
                for _ in 0..20 {
                    // A polling client may lose every race until the others are done. A deadlock hangs the case.
                    let hold = client.all(&names).get(crate::api::Wait::Forever).expect("acquiring failed");
                    hold.expect("a wait with no timeout gave up").release();
                }
            });
        }
    });
}

/// The guard reports the loss of any one of its locks.
fn loss_of_one_is_told(ctx: &Ctx) {
    let client = ctx.short_lease_client();
    let (a, b) = (ctx.mutex_name(), ctx.mutex_name());
    let lock = client.all(&[&a, &b]);
    let hold = lock.take();
    assert_eq!(hold.lost_within(Duration::from_millis(50)), None);
    assert!(ctx.lose(&lock, &hold));
    hold.lost_within(STEP_TIMEOUT).expect("losing one of the locks should be reported");
    assert_eq!(hold.state(), HoldState::Lost);
    assert!(matches!(hold.try_release().unwrap(), Release::AlreadyLost(_)));
    assert_eq!(
        ctx.handle().block_on(client.locks.acquire_all::<[&str; 0]>([])).unwrap_err().kind(),
        ErrorKind::Misconfigured,
        "an empty list of names should be rejected"
    );
}

/// A cancelled `acquire_all` releases the locks that it had already acquired.
fn a_dropped_wait_gives_back_what_it_had(ctx: &Ctx) {
    let (one, other) = (ctx.client(), ctx.client());
    let (a, b) = (ctx.mutex_name(), ctx.mutex_name());
    let blocker = other.mutex(&b).take();
    let waiter = one.all(&[&a, &b]).start_waiting();
    other.mutex(&a).wait_until_contended();
    waiter.cancel();
    other.mutex(&a).take().release();
    blocker.release();
}
