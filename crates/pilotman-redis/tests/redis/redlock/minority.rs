//! Tests that a hold survives the failure of any minority of its nodes at any time.

use std::time::Duration;

use futures_util::future::join_all;
use pilotman_testkit::servers::redis::Reply;
use pilotman_testkit::timing::Stalls;

use crate::common::{LONG, eventually, granted, ms, run_isolated, waiter};
use crate::redlock::faults::Rival;
use crate::redlock::history::History;
use crate::redlock::quorum::{TestNodes, queued};

const LEASE: Duration = Duration::from_secs(6);
/// If this process stalls for longer than this, a lease might expire.
const MAX_STALL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy)]
enum Failure {
    Hung,
    Dead,
    Emptied,
}

/// Pseudo-random numbers, seeded by the trial.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }
}

/// Makes one or two of five nodes fail after the grant. Returns a description if the hold was lost.
async fn trial(nth: u64) -> Option<String> {
    let mut random = Random(nth);
    let mut quorum = TestNodes::start_initialized(5).await;
    let (locks, others) = (quorum.ready().await, quorum.ready().await);
    let history = History::default();
    let is_contended = nth.is_multiple_of(2);
    let mutex = locks.mutex("m").lease(LEASE);
    let guard = if is_contended {
        let previous_guard = others.mutex("m").acquire().await.unwrap();
        let next = waiter(&mutex);
        queued(&quorum.0[0], "m", 1).await;
        previous_guard.release().await.unwrap();
        granted("the lock is handed off", LONG, next).await
    } else {
        mutex.acquire().await.unwrap()
    };
    let tracker = history.acquired("the holder", &guard);
    let rival = is_contended.then(|| Rival::start("a rival", &history, move || others.clone()));
    let failure = [Failure::Hung, Failure::Dead, Failure::Emptied][random.below(3) as usize];
    if let Failure::Emptied = failure {
        let is_on_all_nodes = || guard.votes().is_some_and(|votes| votes.granted() == 5);
        eventually("all nodes have it", LONG, is_on_all_nodes).await;
    }
    let max_delay_ms = if random.below(2) == 0 { 20 } else { 1000 };
    let delay = ms(random.below(max_delay_ms));
    tokio::time::sleep(delay).await;
    let first = random.below(5) as usize;
    let failing =
        if random.below(3) == 0 { vec![first] } else { vec![first, (first + 1 + random.below(4) as usize) % 5] };
    for nth in &failing {
        let node = &mut quorum.0[*nth];
        match failure {
            Failure::Hung => node.freeze().unwrap(),
            Failure::Dead => drop(node.kill().unwrap()),
            Failure::Emptied => assert_eq!(node.cli(&["FLUSHALL"]).unwrap(), Reply::Text("OK".to_owned())),
        }
    }
    let before = guard.renewals();
    eventually("the hold is renewed, or lost", LONG, || !tracker.considers_held() || guard.renewals() >= before + 2)
        .await;
    let lost = guard.ensure_held().err();
    let described = format!("{nth}: {failing:?} {failure:?} after {delay:?}, contended: {is_contended}: {lost:?}");
    drop((tracker, guard));
    if let Some(rival) = rival {
        rival.stop().await;
    }
    history.check();
    lost.map(|_| described)
}

async fn trials(all: std::ops::Range<u64>) {
    let stalls = Stalls::watch();
    let mut lost: Vec<_> = join_all(all.clone().map(trial)).await.into_iter().flatten().collect();
    if stalls.longest() > MAX_STALL {
        // The machine stalled, and no lease survives that.
        println!("repeating, because this process stalled for {:?}: {lost:?}", stalls.longest());
        lost = join_all(all.map(trial)).await.into_iter().flatten().collect();
    }
    assert!(lost.is_empty(), "holds were lost although a majority had them:\n{}", lost.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_when_a_minority_fails_at_any_moment() {
    trials(0..4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 200 trials with five nodes each"]
async fn hold_survives_when_a_minority_fails_at_any_moment_in_200_trials() {
    if !run_isolated(module_path!(), "hold_survives_when_a_minority_fails_at_any_moment_in_200_trials") {
        return;
    }
    for batch in 0..40 {
        trials(batch * 5..batch * 5 + 5).await;
    }
}
