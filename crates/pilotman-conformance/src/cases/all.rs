//! Tests acquiring several locks at once.

use std::num::NonZeroU32;
use std::sync::Barrier;
use std::time::Duration;

use pilotman_core::{ErrorKind, Fence, FencedHeld, HoldState, Primitive, Release, blocking};

use super::{only, test_case};
use crate::api::{Api, Client, Kind};
use crate::case::{Case, Forms};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    test_case("all", "sorted_and_without_duplicates", &["mutex"], sorted_and_without_duplicates),
    test_case("all", "all_or_nothing", &["mutex"], all_or_nothing),
    test_case(
        "all",
        "timeout_at_a_later_lock_frees_the_earlier",
        &["mutex"],
        timeout_at_a_later_lock_frees_the_earlier,
    ),
    test_case("all", "opposite_orders_do_not_deadlock", &["mutex"], opposite_orders_do_not_deadlock),
    test_case("all", "later_locks_are_free_during_a_wait", &["mutex"], later_locks_are_free_during_a_wait),
    test_case("all", "one_of_two_attempts_wins", &["mutex"], one_of_two_attempts_wins),
    test_case("all", "readers_share_and_exclude_writers", &["rw_lock"], readers_share_and_exclude_writers),
    test_case("all", "one_permit_of_each_semaphore", &["semaphore"], one_permit_of_each_semaphore),
    test_case("all", "each_lock_has_a_newer_fence", &["mutex", "fencing"], each_lock_has_a_newer_fence),
    test_case("all", "loss_of_one_is_told", &["mutex", "loss", "lose"], loss_of_one_is_told),
    only(
        Forms::Async,
        test_case("all", "a_dropped_wait_gives_back_what_it_had", &["mutex"], a_dropped_wait_gives_back_what_it_had),
    ),
];

fn sorted_and_without_duplicates(ctx: &Ctx) {
    let client = ctx.client();
    let base = ctx.name();
    let name = |suffix: &str| format!("{base}{suffix}");
    let unsorted = [name("b"), name("é"), name("B"), name("a"), name("b")];
    let mut sorted = vec![name("B"), name("a"), name("b"), name("é")];
    sorted.sort_unstable();
    let all = ctx.handle().block_on(client.locks.acquire_all(&unsorted)).unwrap();
    assert_eq!(all.names().collect::<Vec<_>>(), sorted, "names should be sorted bytewise");
    assert_eq!(all.state(), HoldState::Held);
    for name in &sorted {
        client.mutex(name).assert_contended();
    }
    assert_eq!(ctx.handle().block_on(all.release()).unwrap(), Release::Released);
    let unsorted: Vec<_> = unsorted.iter().map(String::as_str).collect();
    let lock = client.all(&unsorted);
    ctx.track(lock.kind().clone(), lock.name());
    let hold = lock.take();
    assert!(ctx.client().all(&unsorted).try_once().is_none());
    hold.release();
}

fn all_or_nothing(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let a = ctx.mutex_name();
    let b = ctx.mutex_name();
    let c = ctx.mutex_name();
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

fn timeout_at_a_later_lock_frees_the_earlier(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let a = ctx.mutex_name();
    let b = ctx.mutex_name();
    let first = other.mutex(&a).take();
    let second = other.mutex(&b).take();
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
    let one = ctx.client();
    let other = ctx.client();
    let a = ctx.mutex_name();
    let b = ctx.mutex_name();
    let c = ctx.mutex_name();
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

/// Returns new names in byte order.
fn sorted_names<const N: usize>(ctx: &Ctx, kind: &Kind) -> [String; N] {
    let mut names = [(); N].map(|()| ctx.name_for(kind.clone()));
    names.sort_unstable();
    names
}

fn later_locks_are_free_during_a_wait(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let [a, b, c, d] = sorted_names(ctx, &Kind::Mutex);
    let blocker = other.mutex(&b).take();
    let waiter = one.all(&[&a, &b, &c, &d]).start_waiting();
    // This would deadlock if the waiter kept a later lock.
    let later = other.all(&[&c, &d]).take();
    blocker.release();
    later.release();
    let (all, _) = waiter.hold_within(STEP_TIMEOUT);
    for name in &[a, b, c, d] {
        other.mutex(name).assert_contended();
    }
    all.release();
}

fn one_of_two_attempts_wins(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let start = Barrier::new(2);
    for _ in 0..5 {
        let [a, b, c, d] = sorted_names(ctx, &Kind::Mutex);
        let attempt = |client: &Client| {
            let all = client.all(&[&a, &b, &c, &d]);
            start.wait();
            all.try_once()
        };
        let holds = std::thread::scope(|scope| {
            let rival = scope.spawn(|| attempt(&clients[0]));
            [attempt(&clients[1]), rival.join().expect("the rival's attempt failed")]
        });
        assert_eq!(holds.iter().flatten().count(), 1, "exactly one attempt should get the free locks");
        for hold in holds.into_iter().flatten() {
            hold.release();
        }
    }
}

/// Acquires all of `names` within `limit`. Returns a function that releases them.
fn acquire_as(client: &Client, names: &[String], primitive: Primitive, limit: Duration) -> Option<Box<dyn FnOnce()>> {
    match client.api.clone() {
        Api::Async(handle) => {
            let all = handle.block_on(client.locks.try_acquire_all_as(names, primitive, limit)).unwrap()?;
            Some(Box::new(move || assert_eq!(handle.block_on(all.release()).unwrap(), Release::Released)))
        }
        Api::Blocking => {
            let locks = blocking::Locks::from(client.locks.clone());
            let all = locks.try_acquire_all_as(names, primitive, limit, None).unwrap()?;
            Some(Box::new(move || assert_eq!(all.release().unwrap(), Release::Released)))
        }
    }
}

fn readers_share_and_exclude_writers(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let names: [_; 3] = sorted_names(ctx, &Kind::Writer);
    let read = |client| acquire_as(client, &names, Primitive::Read, STEP_TIMEOUT).expect("readers should share");
    let release_first = read(&one);
    let release_second = read(&other);
    for name in &names {
        other.writer(name).assert_contended();
    }
    release_first();
    release_second();

    let reader = other.reader(&names[1]).take();
    assert!(acquire_as(&one, &names, Primitive::Write, Duration::ZERO).is_none());
    reader.release();
    let release = acquire_as(&one, &names, Primitive::Write, STEP_TIMEOUT).expect("the locks should be free");
    for name in &names {
        other.reader(name).assert_contended();
    }
    release();
}

fn one_permit_of_each_semaphore(ctx: &Ctx) {
    const PERMITS: NonZeroU32 = NonZeroU32::new(2).unwrap();
    let one = ctx.client();
    let other = ctx.client();
    let names: [_; 3] = sorted_names(ctx, &Kind::Permit(PERMITS.get()));
    let acquire = |client, limit| acquire_as(client, &names, Primitive::Permit(PERMITS), limit);
    let release = acquire(&one, STEP_TIMEOUT).expect("the permits should be free");
    let last_permit = other.semaphore(&names[1], PERMITS.get()).take();
    assert!(acquire(&other, Duration::ZERO).is_none());
    last_permit.release();
    acquire(&other, STEP_TIMEOUT).expect("each semaphore should have a permit left")();
    release();
}

/// Fenced groups and single fenced mutexes share each lock's sequence of tokens.
fn each_lock_has_a_newer_fence(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let names: [_; 3] = sorted_names(ctx, &Kind::Mutex);
    let mut newest = [0; 3];
    for client in clients.iter().cycle().take(4) {
        let fences = fences_of_group(client, &names);
        assert!(fences.iter().map(Fence::lock).eq(&names), "the fences should be sorted by name: {fences:?}");
        for (fence, newest) in fences.iter().zip(&mut newest) {
            assert!(fence.token() > *newest, "{fence} should be newer than {newest}");
            *newest = fence.token();
        }
        let single = client.mutex(&names[1]).fenced().take();
        assert!(single.fenced_token() > newest[1], "a single lock should get a newer token than its group");
        newest[1] = single.fenced_token();
        single.release();
    }
}

fn fences_of_group(client: &Client, names: &[String]) -> Vec<Fence> {
    let fences = |all: Vec<FencedHeld>| all.iter().map(FencedHeld::fence).collect();
    let names = names.iter().rev();
    match &client.api {
        Api::Async(handle) => handle.block_on(async {
            let all = client.locks.acquire_all_fenced(names, STEP_TIMEOUT).await.unwrap();
            all.run(async |all| fences(all)).await.unwrap()
        }),
        Api::Blocking => {
            let locks = blocking::Locks::from(client.locks.clone());
            locks.acquire_all_fenced(names, STEP_TIMEOUT, None).unwrap().run(fences).unwrap()
        }
    }
}

/// The guard reports the loss of any one of its locks.
fn loss_of_one_is_told(ctx: &Ctx) {
    let client = ctx.short_lease_client();
    let a = ctx.mutex_name();
    let b = ctx.mutex_name();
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
    let one = ctx.client();
    let other = ctx.client();
    let a = ctx.mutex_name();
    let b = ctx.mutex_name();
    let blocker = other.mutex(&b).take();
    let waiter = one.all(&[&a, &b]).start_waiting();
    other.mutex(&a).wait_until_contended();
    waiter.cancel();
    other.mutex(&a).take().release();
    blocker.release();
}
