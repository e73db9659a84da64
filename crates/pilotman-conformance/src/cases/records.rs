//! Tests elections and scheduled jobs. Both store a *record* at the backend: the current leader, or the last run.

use std::ops::ControlFlow;
use std::time::Duration;

use pilotman_core::unstable::JobExt;
use pilotman_core::{Election, ErrorKind, JobOutcome, Locks, Primitive, Release};

use super::{only, test_case};
use crate::case::{Case, Forms};
use crate::context::{Ctx, STEP_TIMEOUT};

const NEEDS: &[&str] = &["mutex", "fencing", "records", "inspect"];

pub(super) const CASES: &[Case] = &[
    only(Forms::Async, test_case("election", "has_one_leader", NEEDS, has_one_leader)),
    only(Forms::Async, test_case("election", "takes_over_after_break", NEEDS_FORCE_RELEASE, takes_over_after_break)),
    only(Forms::Async, test_case("election", "observer_sees_terms_in_order", NEEDS, observer_sees_terms_in_order)),
    only(Forms::Async, test_case("election", "run_leads_until_break", NEEDS, run_leads_until_break)),
    only(Forms::Async, test_case("election", "value_may_be_any_text", NEEDS, value_may_be_any_text)),
    only(Forms::Blocking, test_case("election", "blocking_form_leads", NEEDS, blocking_form_leads)),
    only(Forms::Async, test_case("job", "is_skipped_while_held", NEEDS, is_skipped_while_held)),
    only(Forms::Async, test_case("job", "runs_once_in_its_interval", NEEDS, runs_once_in_its_interval)),
    only(Forms::Async, test_case("job", "runs_again_after_its_interval", NEEDS, runs_again_after_its_interval)),
    only(Forms::Async, test_case("job", "each_run_starts_the_interval", NEEDS, each_run_starts_the_interval)),
    only(Forms::Async, test_case("job", "failed_run_counts_unless_retried", NEEDS, failed_run_counts_unless_retried)),
    only(Forms::Async, test_case("job", "is_retired_until_its_next_run", NEEDS, is_retired_until_its_next_run)),
    only(Forms::Async, test_case("job", "remembers_ticks_in_pages", NEEDS, remembers_ticks_in_pages)),
    only(Forms::Async, test_case("job", "is_dropped_after_its_limit", NEEDS, is_dropped_after_its_limit)),
    only(
        Forms::Blocking,
        test_case("job", "blocking_form_keeps_lock_until_it_returns", NEEDS, keeps_lock_until_it_returns),
    ),
];

const NEEDS_FORCE_RELEASE: &[&str] = &["mutex", "fencing", "records", "inspect", "force_release"];

const HOUR: Duration = Duration::from_secs(3600);

fn locks(ctx: &Ctx) -> Locks {
    ctx.client().locks
}

async fn leader(election: &Election) -> Option<(String, u64)> {
    election.leader().await.unwrap().map(|leader| (leader.value().to_owned(), leader.token()))
}

fn has_one_leader(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let one = locks(ctx).election(&name);
    let other = locks(ctx).election(&name);
    ctx.handle().block_on(async {
        assert_eq!(leader(&other).await, None);
        let first = one.campaign("one").await.unwrap();
        assert_eq!(leader(&other).await, Some(("one".into(), first.token())));
        assert!(other.try_campaign_for("other", Duration::ZERO).await.unwrap().is_none());
        first.proclaim("one, ready").await.unwrap();
        assert_eq!(leader(&other).await, Some(("one, ready".into(), first.token())));
        let token = first.token();
        let term = first.term();
        assert_eq!(first.resign().await.unwrap(), Release::Released);
        assert_eq!(leader(&other).await, None);
        assert_eq!(term.proclaim("late").await.unwrap_err().kind(), ErrorKind::Lost);
        let second = other.campaign("other").await.unwrap();
        assert!(second.token() > token);
        assert_eq!(leader(&one).await, Some(("other".into(), second.token())));
        second.resign().await.unwrap();
    });
}

/// Another candidate becomes the leader after a force release (the "break" in the name).
fn takes_over_after_break(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let other = locks(ctx);
    let locks = locks(ctx);
    ctx.handle().block_on(async {
        let first = locks.election(&name).campaign("first").await.unwrap();
        assert_eq!(other.force_release(&name, Primitive::Mutex).await.unwrap().len(), 1);
        let election = other.election(&name);
        let second = election.campaign("second").await.unwrap();
        // The first leader may not know yet that its term has ended.
        first.proclaim("first again").await.unwrap_err();
        assert_eq!(leader(&election).await, Some(("second".into(), second.token())));
        drop(first);
        second.resign().await.unwrap();
    });
}

fn observer_sees_terms_in_order(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let other = locks(ctx);
    let locks = locks(ctx);
    ctx.handle().block_on(async {
        let mut observer = other.election(&name).observe();
        assert!(observer.next().await.unwrap().is_none());
        let mut last = 0;
        for value in ["a", "b", "c"] {
            let leadership = locks.election(&name).campaign(value).await.unwrap();
            let observed = loop {
                // The observer may see the gap between two terms.
                if let Some(leader) = observer.next().await.unwrap() {
                    break leader;
                }
            };
            assert_eq!((observed.value(), observed.token()), (value, leadership.token()));
            assert!(observed.token() > last && observed.age() < STEP_TIMEOUT);
            last = observed.token();
            leadership.resign().await.unwrap();
        }
    });
}

/// `run` campaigns again after each term, until its closure returns `ControlFlow::Break`.
fn run_leads_until_break(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let election = locks(ctx).election(&name).pause(Duration::from_millis(1));
    ctx.handle().block_on(async {
        let mut tokens = Vec::new();
        let work = |term: pilotman_core::Term| {
            tokens.push(term.token());
            let terms = tokens.len();
            async move { if terms < 3 { ControlFlow::Continue(()) } else { ControlFlow::Break(terms) } }
        };
        assert_eq!(election.run("worker", work).await.unwrap(), 3);
        assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
        assert_eq!(leader(&election).await, None);
    });
}

/// A leader's value can be any text of 1 to 2048 bytes without a NUL.
fn value_may_be_any_text(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let election = locks(ctx).election(&name);
    ctx.handle().block_on(async {
        for invalid in [String::new(), "x".repeat(2049), "a\0b".into()] {
            assert_eq!(election.campaign(invalid).await.unwrap_err().kind(), ErrorKind::Misconfigured);
        }
        for value in ["'; drop table x; --", "\\ \" % _ {}\r\n\u{1b}", "zwölf €𝄞", &"é".repeat(1024), " "] {
            let leadership = election.campaign(value).await.unwrap();
            assert_eq!(leader(&election).await, Some((value.to_owned(), leadership.token())));
            leadership.resign().await.unwrap();
        }
    });
}

/// An election works through the blocking API.
fn blocking_form_leads(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let one = locks(ctx);
    let other = locks(ctx);
    let election = pilotman_core::blocking::Locks::from(one).election(&name);
    let other = pilotman_core::blocking::Locks::from(other).election(&name);
    let mut observer = other.observe();
    assert!(observer.next().unwrap().is_none());
    let first_token = election.run("worker", |term| {
        term.proclaim("busy").unwrap();
        assert_eq!(other.leader().unwrap().expect("there should be a leader").value(), "busy");
        assert_eq!(observer.next().unwrap().expect("there should be a leader").token(), term.token());
        ControlFlow::Break(term.token())
    });
    let leadership = other.campaign("other").unwrap();
    assert!(leadership.token() > first_token.unwrap());
    leadership.resign().unwrap();
}

type JobResult = Result<u32, std::fmt::Error>;

fn is_skipped_while_held(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let one = locks(ctx);
    let other = locks(ctx);
    ctx.handle().block_on(async {
        let rival = || async {
            let job = other.mutex(&name).job().skip_if_held();
            job.run(async |_| -> JobResult { unreachable!("the job should be skipped") }).await.unwrap()
        };
        let outcome =
            one.mutex(&name).job().run(async |_| JobResult::Ok(u32::from(rival().await.is_skipped()))).await.unwrap();
        assert!(matches!(outcome, JobOutcome::Ran(1)), "{outcome:?}");
        let outcome = other.mutex(&name).job().skip_if_held().run(async |_| JobResult::Ok(2)).await.unwrap();
        assert!(matches!(outcome, JobOutcome::Ran(2)), "{outcome:?}");
    });
}

fn runs_once_in_its_interval(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let one = locks(ctx);
    let other = locks(ctx);
    ctx.handle().block_on(async {
        let job = |locks: &Locks| locks.mutex(&name).job().at_least(HOUR);
        assert_eq!(job(&other).last_run().await.unwrap(), None);
        assert!(matches!(job(&one).run(async |_| JobResult::Ok(1)).await.unwrap(), JobOutcome::Ran(1)));
        let last = other.mutex(&name).job().last_run().await.unwrap();
        assert_eq!(last.map(|last| last.succeeded), Some(Some(true)));
        for locks in [&one, &other] {
            let outcome = job(locks).run(async |_| JobResult::Ok(2)).await.unwrap();
            let JobOutcome::SkippedRecent(last) = outcome else { panic!("{outcome:?}") };
            assert_eq!(last.succeeded, Some(true));
            assert!(last.ago < STEP_TIMEOUT * 6 && last.owner.contains(&std::process::id().to_string()), "{last:?}");
        }
        // The lock itself is free, so a job without an interval runs.
        assert!(matches!(other.mutex(&name).job().run(async |_| JobResult::Ok(3)).await.unwrap(), JobOutcome::Ran(3)));
    });
}

fn runs_again_after_its_interval(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let locks = locks(ctx);
    ctx.handle().block_on(async {
        let job = locks.mutex(&name).job().at_least(Duration::from_secs(1));
        let start = std::time::Instant::now();
        assert!(matches!(job.run(async |_| JobResult::Ok(1)).await.unwrap(), JobOutcome::Ran(1)));
        while job.run(async |_| JobResult::Ok(2)).await.unwrap().is_skipped() {
            assert!(start.elapsed() < STEP_TIMEOUT, "the interval never ends");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(start.elapsed() > Duration::from_millis(500), "the job ran twice in its interval");
    });
}

/// If the record kept the age of the first run, every call after the first interval would run the job.
fn each_run_starts_the_interval(ctx: &Ctx) {
    const INTERVAL: Duration = Duration::from_secs(1);
    let locks = locks(ctx);
    let job = locks.mutex(ctx.mutex_name()).job().at_least(INTERVAL);
    ctx.handle().block_on(async {
        assert!(!job.run(async |_| ()).await.unwrap().is_skipped());
        let first_end = std::time::Instant::now();
        let second_call = loop {
            tokio::time::sleep(INTERVAL / 4).await;
            let call = std::time::Instant::now();
            if !job.run(async |_| ()).await.unwrap().is_skipped() {
                break call;
            }
            assert!(call < first_end + STEP_TIMEOUT, "the interval never ends");
        };
        let ago = job.last_run().await.unwrap().expect("the run should be on record").ago;
        let elapsed = second_call.elapsed();
        assert!(ago < elapsed + INTERVAL / 2, "a run within the last {elapsed:?} is on record as {ago:?} old");
    });
}

/// A failed run starts the minimum interval like any other, unless `retry_failed` is set.
fn failed_run_counts_unless_retried(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let locks = locks(ctx);
    ctx.handle().block_on(async {
        let job = locks.mutex(&name).job().at_least(HOUR);
        let error = job.run(async |_| JobResult::Err(std::fmt::Error)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Failed, "{error}");
        let outcome = job.run(async |_| JobResult::Ok(1)).await.unwrap();
        assert!(matches!(&outcome, JobOutcome::SkippedRecent(last) if last.succeeded == Some(false)), "{outcome:?}");
        let retried = job.clone().retry_failed();
        assert!(matches!(retried.run(async |_| JobResult::Ok(1)).await.unwrap(), JobOutcome::Ran(1)));
        assert!(
            retried.run(async |_| JobResult::Ok(2)).await.unwrap().is_skipped(),
            "a successful run should not be retried"
        );
    });
}

/// A retired job keeps its ticks, and is left out of the list.
fn is_retired_until_its_next_run(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let other = locks(ctx);
    let locks = locks(ctx);
    ctx.handle().block_on(async {
        let job = other.mutex(&name).job();
        let run = async |tick: &str| locks.mutex(&name).job().tick(tick).run(async |_| ()).await.unwrap();
        let assert_retired = async |is_retired: bool| {
            assert_eq!(job.status().await.unwrap().is_retired, is_retired);
            match other.jobs().await {
                Err(error) => assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}"),
                Ok(jobs) => assert_eq!(jobs.iter().any(|job| job.name == name), !is_retired, "{jobs:?}"),
            }
        };
        assert!(!job.retire().await.unwrap(), "the job has no record yet");
        assert!(!run("a").await.is_skipped());
        let guard = locks.mutex(&name).acquire().await.unwrap();
        assert_eq!(job.retire().await.unwrap_err().kind(), ErrorKind::TimedOut);
        guard.release().await.unwrap();
        assert_retired(false).await;
        assert!(job.retire().await.unwrap());
        assert!(run("a").await.is_skipped(), "the tick should not run twice");
        assert_retired(true).await;
        assert!(!run("b").await.is_skipped());
        assert_retired(false).await;
    });
}

/// A page is a record whose lock nobody ever holds. It is neither a job nor a lock.
fn remembers_ticks_in_pages(ctx: &Ctx) {
    // Enough ticks of the greatest length to fill the job's record and its first page, and to begin more pages.
    const TICKS: usize = 44;
    let name = ctx.mutex_name();
    let [one, other] = [(); 2].map(|()| pilotman_core::blocking::Locks::from(locks(ctx)));
    let backfill = |locks: &pilotman_core::blocking::Locks, ticks: usize| {
        let job = |number| locks.mutex(&name).job().tick(format!("{number:064}"));
        (0..ticks).filter(|number| !job(*number).run(|_, _| ()).unwrap().is_skipped()).count()
    };
    assert_eq!(backfill(&one, TICKS), TICKS);
    assert_eq!(backfill(&other, TICKS + 1), 1, "only the new tick should run");

    let jobs = other.jobs().map(|jobs| format!("{jobs:?}"));
    let listed = other.list().map(|listed| format!("{listed:?}"));
    for listing in [jobs, listed] {
        match listing {
            Ok(listing) => assert!(!listing.contains("pilotman-ticks"), "a page is listed: {listing}"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}"),
        }
    }
}

/// A job's future is dropped when it exceeds `at_most`. Invalid limits are rejected.
fn is_dropped_after_its_limit(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let locks = locks(ctx);
    ctx.handle().block_on(async {
        let job = locks.mutex(&name).job().at_most(Duration::from_millis(50));
        let error = job.run(async |_| std::future::pending::<JobResult>().await).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Overran, "{error}");
        assert!(matches!(job.at_most(HOUR).run(async |_| JobResult::Ok(1)).await.unwrap(), JobOutcome::Ran(1)));
        for job in [locks.mutex(&name).job().at_least(Duration::ZERO), locks.mutex(&name).job().at_most(Duration::ZERO)]
        {
            assert_eq!(job.run(async |_| ()).await.unwrap_err().kind(), ErrorKind::Misconfigured);
        }
    });
}

/// A blocking job that exceeds `at_most` is asked to stop, but keeps the lock until its closure returns.
fn keeps_lock_until_it_returns(ctx: &Ctx) {
    let name = ctx.mutex_name();
    let other = pilotman_core::blocking::Locks::from(locks(ctx));
    let locks = locks(ctx);
    let job = pilotman_core::blocking::Locks::from(locks).mutex(&name).job().at_most(Duration::from_millis(50));
    let mut is_held = false;
    let outcome = job.run(|_, cancel| {
        while !cancel.is_cancelled() {
            std::thread::sleep(Duration::from_millis(5));
        }
        is_held = other.mutex(&name).try_acquire().unwrap().is_none();
    });
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Overran);
    assert!(is_held, "the lock should be held until the work returns");
    other.mutex(&name).acquire().unwrap().release().unwrap();
}
