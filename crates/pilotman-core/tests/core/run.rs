//! Tests `run` on each kind of guard, and the groups of locks that have a timeout or fences.

use std::future::{Ready, pending};
use std::time::Duration;

use pilotman_core::testing::TestLocks;
use pilotman_core::{Error, ErrorKind, Fence, FencedHeld, Held, Locks, Result, blocking};

use crate::common::Scripted;
use crate::common::distant::Server;

const LIMIT: Duration = Duration::from_secs(10);

#[track_caller]
fn assert_lost<T: std::fmt::Debug>(result: Result<T>, name: &str) {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.lock()), (ErrorKind::Lost, Some(name)), "{error}");
    assert!(error.backend().is_some(), "{error}");
}

fn forbidden<H>(_: H) -> Ready<()> {
    panic!("the work began after the loss")
}

async fn assert_all_free(locks: &Locks) {
    assert!(locks.list().await.unwrap().iter().all(|lock| lock.holders.is_empty()));
}

#[tokio::test]
async fn each_guard_returns_the_output_of_its_work_and_releases() -> Result<()> {
    let locks = Locks::memory();
    let mut steps = Vec::new();
    let mut step = |held: &Held| steps.push(held.ensure_held().map(|()| held.name().to_owned()).unwrap());
    assert_eq!(locks.mutex("a").acquire().await?.run(async |held| (step(&held), 7).1).await?, 7);
    locks.mutex("b").fenced()?.acquire().await?.run(async |held| step(&held)).await?;
    locks.rw_lock("c").upgradeable_read().await?.run(async |held| step(&held)).await?;
    locks.acquire_all_timeout(["e", "d"], LIMIT).await?.run(async |all| all.iter().for_each(&mut step)).await?;
    let fenced = locks.acquire_all_fenced(["g", "f"], LIMIT).await?;
    fenced.run(async |all| all.iter().map(|held| &**held).for_each(&mut step)).await?;
    assert_eq!(steps, ["a", "b", "c", "d", "e", "f", "g"]);
    assert_all_free(&locks).await;
    Ok(())
}

#[tokio::test]
async fn work_never_begins_under_a_lock_that_is_already_lost() -> Result<()> {
    let test = TestLocks::new();
    let locks = test.locks();
    let plain = locks.mutex("a").acquire().await?;
    let fenced = locks.mutex("b").fenced()?.acquire().await?;
    let upgradeable = locks.rw_lock("c").upgradeable_read().await?;
    let group = locks.acquire_all(["d", "e"]).await?;
    let fenced_group = locks.acquire_all_fenced(["f", "g"], LIMIT).await?;
    for name in ["a", "b", "c", "e", "g"] {
        test.lose(name);
    }
    assert_lost(plain.run(forbidden).await, "a");
    assert_lost(fenced.run(forbidden).await, "b");
    assert_lost(upgradeable.run(forbidden).await, "c");
    assert_lost(group.run(forbidden).await, "e");
    assert_lost(fenced_group.run(forbidden).await, "g");
    assert_all_free(&locks).await;
    Ok(())
}

#[tokio::test]
async fn loss_cancels_the_work() -> Result<()> {
    let test = TestLocks::new();
    let locks = test.locks();
    let lose = async |name| {
        test.lose(name);
        pending::<()>().await;
    };
    assert_lost(locks.mutex("a").acquire().await?.run(|_| lose("a")).await, "a");
    assert_lost(locks.mutex("a").fenced()?.acquire().await?.run(|_| lose("a")).await, "a");
    assert_lost(locks.rw_lock("a").upgradeable_read().await?.run(|_| lose("a")).await, "a");
    assert_lost(locks.acquire_all(["a", "b"]).await?.run(|_| lose("b")).await, "b");
    assert_lost(locks.acquire_all_fenced(["a", "b"], LIMIT).await?.run(|_| lose("b")).await, "b");
    assert_all_free(&locks).await;
    Ok(())
}

#[tokio::test]
async fn loss_that_only_the_release_finds_fails_the_run() -> Result<()> {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let work = async || script.lose_before_release();
    assert_lost(locks.mutex("a").acquire().await?.run(|_| work()).await, "a");
    assert_lost(locks.mutex("a").fenced()?.acquire().await?.run(|_| work()).await, "a");
    assert_lost(locks.acquire_all(["a"]).await?.run(|_| work()).await, "a");
    assert_lost(locks.acquire_all_fenced(["a"], LIMIT).await?.run(|_| work()).await, "a");
    Ok(())
}

#[tokio::test]
async fn failed_release_does_not_fail_the_run() -> Result<()> {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let work = async || script.drop_next_reply();
    locks.mutex("a").acquire().await?.run(|_| work()).await?;
    locks.acquire_all(["b"]).await?.run(|_| work()).await
}

#[tokio::test]
async fn fenced_group_has_the_same_fences_in_its_guard_and_in_its_work() -> Result<()> {
    let locks = Locks::memory();
    let all = locks.acquire_all_fenced(["b", "a", "b"], LIMIT).await?;
    let fences = all.fences();
    assert!(fences.iter().map(Fence::lock).eq(["a", "b"]));
    assert_eq!(all.run(async |all| Vec::from_iter(all.iter().map(FencedHeld::fence))).await?, fences);

    let next = locks.mutex("a").fenced()?.run(async |held| held.fence()).await?;
    assert_eq!(next.source(), fences[0].source());
    assert!(next.token() > fences[0].token());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn fenced_group_has_tokens_where_they_are_off_by_default() -> Result<()> {
    let (locks, _) = crate::sharing::open(Server::default());
    let mut options = locks.default_options();
    options.without_token = true;
    let locks = locks.with_options(options);
    let plain = locks.acquire_all_timeout(["a", "b"], LIMIT).await?;
    assert!(plain.guards().iter().all(|guard| guard.token().is_none()));
    let fenced = locks.acquire_all_fenced(["c", "d"], LIMIT).await?;
    assert!(fenced.guards().iter().all(|guard| guard.token().is_some()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn timeout_of_a_group_names_the_taken_lock_and_holds_nothing() {
    let test = TestLocks::with_tokio_time();
    let locks = test.locks();
    for taken in ["a", "b", "c"] {
        let rival = test.hold(taken);
        for limit in [Duration::ZERO, LIMIT] {
            let plain = locks.acquire_all_timeout(["c", "b", "a"], limit).await.unwrap_err();
            let fenced = locks.acquire_all_fenced(["c", "b", "a"], limit).await.unwrap_err();
            for error in [plain, fenced] {
                assert_eq!((error.kind(), error.lock()), (ErrorKind::TimedOut, Some(taken)), "{error}");
            }
        }
        drop(rival);
        // A wait that has timed out leaves the backend's queue in the background.
        tokio::time::sleep(LIMIT).await;
        assert_all_free(&locks).await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_of_a_group_is_no_timeout() {
    let test = TestLocks::with_tokio_time();
    test.fail("b", Error::unavailable("the server is down"));
    let error = test.locks().acquire_all_fenced(["a", "b"], LIMIT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[test]
fn blocking_guards_run_work_and_report_a_loss() -> Result<()> {
    let test = TestLocks::new();
    let locks = blocking::Locks::from(test.locks());
    let names = locks.acquire_all_timeout(["b", "a"], LIMIT, None)?.run(|all| all[0].name().to_owned() + all[1].name());
    assert_eq!(names?, "ab");
    let first = locks.acquire_all_fenced(["b", "a"], LIMIT, None)?.run(|all| all[0].fence())?;
    assert!(locks.mutex("a").fenced()?.run(|held| held.fence())?.token() > first.token());

    assert_lost(locks.mutex("a").acquire()?.run(|_| test.lose("a")), "a");
    assert_lost(locks.mutex("a").fenced()?.acquire()?.run(|_| test.lose("a")), "a");
    assert_lost(locks.rw_lock("a").upgradeable_read()?.run(|_| test.lose("a")), "a");
    assert_lost(locks.acquire_all(["a", "b"])?.run(|_| test.lose("b")), "b");
    assert_lost(locks.acquire_all_fenced(["a", "b"], LIMIT, None)?.run(|_| test.lose("b")), "b");
    Ok(())
}

#[test]
fn blocking_work_never_begins_under_a_lock_that_is_already_lost() -> Result<()> {
    let test = TestLocks::new();
    let locks = blocking::Locks::from(test.locks());
    let guard = locks.mutex("a").acquire()?;
    let group = locks.acquire_all_fenced(["b", "c"], LIMIT, None)?;
    test.lose("a");
    test.lose("c");
    assert_lost(guard.run(forbidden), "a");
    assert_lost(group.run(forbidden), "c");
    Ok(())
}
