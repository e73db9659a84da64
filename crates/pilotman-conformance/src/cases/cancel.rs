//! Tests cancel safety by dropping acquires at every await point. A *storm* is a series of such cancellations.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::{exclusive, only, test_case};
use crate::api::{Client, Kind, Wait, settle_time};
use crate::case::{Case, Exclusive, Forms};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    only(Forms::Async, exclusive("cancel", "storm", &[], storm)),
    only(Forms::Async, test_case("cancel", "storm_of_readers", &["rw_lock"], storm_of_readers)),
    only(Forms::Async, test_case("cancel", "storm_of_several_locks", &["mutex"], storm_of_several_locks)),
    only(Forms::Async, test_case("cancel", "storm_of_upgrades", &["upgradeable"], storm_of_upgrades)),
    only(Forms::Async, test_case("cancel", "storm_of_releases", &["mutex"], storm_of_releases)),
    test_case("cancel", "storm_of_waiters", &["mutex"], storm_of_waiters),
];

type BoxedFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

fn acquire<'a>(client: &Client, kind: &Kind, name: &str, wait: Wait) -> BoxedFuture<'a> {
    let locks = client.locks.clone();
    let name = name.to_owned();
    let kind = kind.clone();
    // The future drops the guard at once.
    Box::pin(async move {
        let limit = match wait {
            Wait::Try => Duration::ZERO,
            Wait::For(limit) | Wait::Timeout(limit) => limit,
            Wait::Forever => Duration::MAX,
        };
        match kind {
            Kind::Mutex => drop(locks.mutex(name).try_acquire_for(limit).await.expect("acquire failed")),
            Kind::Reader => drop(locks.rw_lock(name).try_read_for(limit).await.expect("acquire failed")),
            Kind::Writer => drop(locks.rw_lock(name).try_write_for(limit).await.expect("acquire failed")),
            Kind::Upgradeable => {
                drop(locks.rw_lock(name).try_upgradeable_read_for(limit).await.expect("acquire failed"))
            }
            Kind::Permit(permits) => {
                drop(locks.semaphore(name, permits).try_acquire_for(limit).await.expect("acquire failed"))
            }
            Kind::MultiMutex(others) => {
                let names = others.iter().chain([&name]);
                drop(locks.try_acquire_all_for(names, limit).await.expect("acquire failed"));
            }
        }
    })
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: std::sync::Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls a future at most `polls` times, waiting briefly for a wake between polls, and drops it. Returns whether it
/// completed.
fn poll_and_drop(future: BoxedFuture<'_>, polls: usize) -> bool {
    // Limit the wait: a contended acquire is woken only by a release, and there may be none.
    poll_with_patience(future, polls, settle_time() / 4)
}

/// Like [`poll_and_drop`], but waits up to `patience` for each wake.
fn poll_with_patience(mut future: BoxedFuture<'_>, polls: usize, patience: Duration) -> bool {
    let waker = Waker::from(std::sync::Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    for polled in 1..=polls {
        if let Poll::Ready(()) = future.as_mut().poll(&mut context) {
            return true;
        }
        if polled < polls {
            std::thread::park_timeout(patience);
        }
    }
    false
}

/// An acquire that is still pending after this many polls must be waiting for a holder.
const MAX_POLLS: usize = 12;

fn run_cancel_storm(ctx: &Ctx, kind: &Kind, name: &str, take_conflicting_hold: &dyn Fn(&Client) -> crate::api::Hold) {
    let one = ctx.client();
    let other = ctx.client();
    let _runtime_guard = ctx.handle().enter();
    for wait in [Wait::Forever, Wait::Try, Wait::For(STEP_TIMEOUT)] {
        // Without contention: drop the acquire after one poll, then after two, and so on until it completes.
        let completed = (1..=MAX_POLLS).any(|polls| poll_and_drop(acquire(&one, kind, name, wait), polls))
            // A slow server uses up polls without any progress.
            || poll_with_patience(acquire(&one, kind, name, wait), MAX_POLLS, STEP_TIMEOUT);
        assert!(completed || matches!(wait, Wait::Try), "acquiring a free lock should take at most {MAX_POLLS} polls");
        // With contention: the holder is first the acquiring client itself, then another client. The holder releases
        // either before or after the acquire is dropped.
        for holding in [&one, &other] {
            for polls in 1..=MAX_POLLS / 2 {
                let hold = take_conflicting_hold(holding);
                let releases_first = polls % 2 == 0;
                let mut future = acquire(&one, kind, name, wait);
                let waker = Waker::from(std::sync::Arc::new(Unpark(std::thread::current())));
                let first_poll = future.as_mut().poll(&mut Context::from_waker(&waker));
                if releases_first {
                    // The grant may be at any stage when the future is dropped.
                    drop(hold);
                    if first_poll.is_pending() {
                        poll_and_drop(future, polls / 2);
                    }
                } else {
                    if first_poll.is_pending() {
                        poll_and_drop(future, polls);
                    }
                    drop(hold);
                }
            }
        }
    }
    drop(take_conflicting_hold(&other));
    drop(take_conflicting_hold(&one));
}

fn storm(ctx: &Ctx, primitive: Exclusive) {
    let name = primitive.name(ctx);
    run_cancel_storm(ctx, &primitive.kind(&name), &name, &|client| primitive.lock(client, &name).take());
}

fn storm_of_readers(ctx: &Ctx) {
    let name = ctx.name_for(Kind::Writer);
    run_cancel_storm(ctx, &Kind::Reader, &name, &|client| client.writer(&name).take());
    run_cancel_storm(ctx, &Kind::Writer, &name, &|client| client.reader(&name).take());
}

/// Drops `acquire_all` during its concurrent attempts, and during the release of the later locks.
fn storm_of_several_locks(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let mut names = [(); 4].map(|()| ctx.mutex_name());
    names.sort_unstable();
    let _runtime_guard = ctx.handle().enter();
    let blocker = other.mutex(&names[2]).take();
    for polls in 1..=MAX_POLLS / 2 {
        let all = acquire(&one, &Kind::MultiMutex(names[1..].to_vec()), &names[0], Wait::Forever);
        assert!(!poll_and_drop(all, polls), "one of the locks is taken");
    }
    blocker.release();
    other.all(&names.each_ref().map(String::as_str)).take().release();
}

fn storm_of_upgrades(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Upgradeable);
    let _runtime_guard = ctx.handle().enter();
    for polls in 1..=MAX_POLLS {
        let reader = other.reader(&name).take();
        let locks = one.locks.clone();
        let mut upgradeable = ctx.handle().block_on(locks.rw_lock(&name).upgradeable_read()).unwrap();
        let upgrade: BoxedFuture<'_> = Box::pin(async { upgradeable.upgrade().await.expect("upgrade failed") });
        let done = poll_and_drop(upgrade, polls);
        assert!(!done, "a reader should block the upgrade");
        drop(reader);
        drop(upgradeable);
        other.writer(&name).take().release();
    }
}

fn storm_of_releases(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let _runtime_guard = ctx.handle().enter();
    for polls in 0..=4 {
        let guard = ctx.handle().block_on(one.locks.mutex(&name).acquire()).unwrap();
        // The lock is released even if the future is dropped, whether or not it was polled.
        poll_and_drop(Box::pin(async move { drop(guard.release().await) }), polls);
        other.mutex(&name).take().release();
    }
}

fn storm_of_waiters(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = one.mutex(&name).take();
    let mut waiters: Vec<_> =
        (0..60).map(|i| if i % 3 == 0 { &other } else { &one }.mutex(&name).start(Wait::Forever)).collect();
    std::thread::sleep(settle_time());
    // Cancel waiters at the front, middle and back while the queue advances.
    let mut hold = Some(hold);
    for round in 0..30 {
        let index = [0, waiters.len() / 2, waiters.len() - 1][round % 3];
        if round == 10 {
            drop(hold.take());
        }
        if let Some(outcome) = waiters.remove(index).cancel() {
            drop(outcome.result);
        }
    }
    for waiter in waiters {
        // Once its handle is dropped, a waiter releases the lock as soon as it gets it.
        drop(waiter);
    }
    other.mutex(&name).take().release();
}
