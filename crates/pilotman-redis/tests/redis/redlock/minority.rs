//! Tests that a hold survives the failure of any minority of its nodes at any time.

use std::fmt::Debug;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::{HoldState, Release, Vote};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Flow;
use pilotman_testkit::servers::redis::Reply;
use pilotman_testkit::timing::Stalls;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::common::{LONG, SAFE_LEASE, THEIRS, eventually, get, granted, ms, run_isolated, waiter};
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
    let lost: Vec<_> = join_all(all.map(trial)).await.into_iter().flatten().collect();
    assert!(lost.is_empty(), "holds were lost although a majority had them:\n{}", lost.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_when_a_minority_fails_at_any_moment_in_real_time() {
    keep_defaults();
    trials(0..4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 200 trials with five nodes each"]
async fn hold_survives_when_a_minority_fails_at_any_moment_in_200_trials_under_load_in_real_time() {
    keep_defaults();
    if !run_isolated(
        module_path!(),
        "hold_survives_when_a_minority_fails_at_any_moment_in_200_trials_under_load_in_real_time",
    ) {
        return;
    }
    for batch in 0..40 {
        trials(batch * 5..batch * 5 + 5).await;
    }
}

/// A hand-off reaches its quorum while one node's push is still on the way. The follow-up makes that node a vote.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for a regular renewal"]
async fn node_whose_push_is_late_counts_before_the_first_regular_renewal() {
    const LEASE: Duration = Duration::from_secs(30);
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (locks, others) = (proxies.ready().await, quorum.ready().await);
    let previous_guard = others.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    let next = waiter(&locks.mutex("m").lease(LEASE));
    for node in &quorum.0 {
        queued(node, "m", 1).await;
    }
    let stalls = Stalls::watch();
    proxies.0[2].replies(Flow::Hold);
    previous_guard.release().await.unwrap();
    let guard = granted("two pushes are enough", LONG, next).await;
    let vote_count = || guard.votes().unwrap().granted();
    // A hand-off grants a third of the lease, so a longer expiry shows that a round has reached the node.
    let time_left = || ms(quorum.0[2].cli(&["PTTL", "m"]).unwrap().integer().unwrap().max(0) as u64);
    eventually("a round reaches the late node", LONG, || time_left() > LEASE / 2).await;
    assert_eq!(vote_count(), 2);
    proxies.0[2].pass().unwrap();
    eventually("the late node counts", LONG, || vote_count() == 3).await;
    // One renewal extends the hand-off's short lease.
    assert!(guard.renewals() <= 1 || stalls.longest() > MAX_STALL, "it took a regular renewal");
    // The hold now depends on the late node's vote.
    quorum.0[0].cli(&["FLUSHALL"]).unwrap();
    let before = guard.renewals();
    eventually("the hold is renewed, or lost", LONG, || guard.renewals() > before || guard.ensure_held().is_err())
        .await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// The errors of failed renewals, which only appear in the log.
static RENEWAL_ERRORS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct RenewalErrorLog;

impl Subscriber for RenewalErrorLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Only the first failure is a warning.
        [Level::WARN, Level::DEBUG].contains(metadata.level())
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |_: &Field, value: &dyn Debug| {
            let text = format!("{value:?}");
            if text.contains("too few nodes have renewed the lease") {
                RENEWAL_ERRORS.lock().unwrap().push(text);
            }
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// Three of five nodes have the lock, but one of them doesn't count. The error must not claim a quorum.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: several renewals have to fail"]
async fn failed_renewal_counts_only_the_votes_that_renewed() {
    keep_defaults();
    // The subscriber is global, because the I/O thread writes the log.
    if !run_isolated(module_path!(), "failed_renewal_counts_only_the_votes_that_renewed") {
        return;
    }
    tracing::subscriber::set_global_default(RenewalErrorLog).unwrap();
    let mut quorum = TestNodes::start_initialized(5).await;
    let locks = quorum.ready().await;
    quorum.0[4].cli(&["SET", "m", THEIRS, "PX", "60000"]).unwrap();
    let guard = locks.mutex("m").lease(2 * SAFE_LEASE).acquire().await.unwrap();
    eventually("four nodes count", LONG, || guard.votes().unwrap().granted() == 4).await;
    quorum.0[1].kill().unwrap();
    quorum.0[0].cli(&["DEL", "m"]).unwrap();
    eventually("a renewal fails", LONG, || guard.state() == HoldState::AtRisk).await;
    // As if a fill had arrived only now. The node can't count, because a voter has lost the lock.
    quorum.0[4].cli(&["SET", "m", &get(&quorum.0[2], "m").unwrap(), "PX", "60000"]).unwrap();
    let errors = || RENEWAL_ERRORS.lock().unwrap().clone();
    // The next error may come from a round that was already running.
    let before = errors().len();
    eventually("two more renewals fail", LONG, || errors().len() >= before + 2).await;
    let error = errors().pop().unwrap();
    assert!(error.contains("2 of 5 nodes granted it, 3 needed"), "{error}");
    assert_eq!(error.matches(": granted").count(), 2, "{error}");
    assert!(error.contains(&format!("{}: {}", quorum.0[4].port(), Vote::SetAside)), "{error}");
}
