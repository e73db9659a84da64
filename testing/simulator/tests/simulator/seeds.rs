//! The product keeps its guarantees in every run.

use pilotman_simulator::history::Checker;
use pilotman_simulator::{DEFAULT_SEEDS, Run, has_tight_interval};

#[track_caller]
pub(crate) fn assert_clean(runs: impl IntoIterator<Item = Run>) {
    let failures = runs.into_iter().map(Run::simulate).filter(|report| !report.is_clean());
    let failures: Vec<_> = failures.take(5).map(|report| report.to_string()).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
#[ignore = "long: runs 650 more seeds"]
fn even_default_seeds_pass() {
    assert_clean((0..DEFAULT_SEEDS).step_by(2).map(Run::new));
}

#[test]
fn odd_default_seeds_pass() {
    assert_clean((1..DEFAULT_SEEDS).step_by(2).map(Run::new));
}

#[test]
#[ignore = "long: runs a thousand seeds"]
fn seeds_with_named_ticks_pass() {
    assert_clean((17..20_000).step_by(20).map(Run::new));
}

#[test]
fn seeds_with_a_tight_interval_pass() {
    assert_clean((0..).filter(|seed| has_tight_interval(*seed)).take(200).map(Run::new));
}

/// The simulator's README describes each of these.
#[test]
fn known_failures_fail_as_listed() {
    for (seed, checker) in
        [(40_011_359, Checker::Contention), (70_041_727, Checker::Retries), (70_090_925, Checker::Served)]
    {
        let report = Run::new(seed).simulate();
        let is_as_listed = report.violations.iter().all(|violation| violation.checker == checker);
        assert!(!report.is_clean() && report.breakdown.is_none() && is_as_listed, "{report}");
    }
}

/// A cancelled request must not make a wait blame the server for its own late polls.
#[test]
fn seeds_with_a_cancelled_request_beside_a_late_wait_pass() {
    assert_clean([90_003_225, 90_004_605].map(Run::new));
}

#[test]
fn seeds_with_an_unanswered_ping_pass() {
    // The session ends while its last answer is on the way.
    assert_clean([Run::new(50_014_203)]);
    // A release waits behind the ping.
    assert_clean([50_004_333, 50_007_770, 50_019_153].map(Run::new));
}

#[test]
fn seeds_at_the_limits_of_the_guarantees_pass() {
    // Sessions fall silent one after another during `close`.
    assert_clean([240_160, 286_318, 1_798_717_199_450].map(Run::new));
    // A winner's sessions keep breaking until the next run has begun.
    assert_clean([Run::new(1_798_717_202_793)]);
    // A call runs out of time behind a burst of its own process.
    assert_clean([Run::new(4_058_986)]);
    // The failed waits or a slow release of its own process keep a distant attempt in doubt.
    assert_clean([547_256, 20_073_869].map(Run::new));
    // Two lost messages and two lost races use up a lease on a distant store.
    assert_clean([Run::new(20_073_470)]);
    // An attempt is refused because of a grant that its caller never takes.
    assert_clean([400_800, 20_039_039].map(Run::new));
    // A wait is refused because the one before it is still leaving the server.
    assert_clean([163_450, 171_678, 191_538, 2_002_910, 1_798_708_704_449].map(Run::new));
    // A winner is paused after a crashed run, so the others wait for only 5 s.
    assert_clean([Run::new(30_043_267)]);
    // The first renewals after a hand-off get no answer.
    assert_clean([40_014_007, 40_020_776, 40_091_249].map(Run::new));
    // Each session of a full pool keeps a lock.
    assert_clean([Run::new(1_798_717_202_469)]);
}

#[test]
fn seeds_that_found_faults_pass() {
    // A wait took its own grant, whose reply was late or lost, for contention.
    assert_clean([498, 540].map(Run::new));
    // A repeated write of a job's end re-created the expired record, so the next tick was skipped.
    assert_clean([Run::new(2910)]);
    // The session pool repeated an unanswered attempt on another session, and took its own grant for contention.
    assert_clean([1_798_299_212_800, 1_798_299_214_994, 1_798_299_223_429].map(Run::new));
    // A grant that had expired during a pause counted as a holder in this process.
    assert_clean([Run::new(1_798_299_227_049)]);
    // A renewal on a store waited behind the lost write of a job's start.
    assert_clean([1837, 101_977, 141_393].map(Run::new));
    // The permits of a store were used up by this process and another, and neither counted as a rival.
    assert_clean([Run::new(125_180)]);
    // An attempt on a store timed out behind the answered requests of its own process.
    assert_clean([Run::new(1589)]);
    // A probe met the grant of its own wait, whose session then ended.
    assert_clean([1_798_332_979_668, 1_798_332_995_773].map(Run::new));
    // A renewal on a store counted from before the races that it had lost.
    assert_clean([Run::new(1_798_332_989_738)]);
    // A renewal was discarded with its batch, because another lock was stuck behind a lost write.
    assert_clean([Run::new(1_798_332_997_275)]);
    // A waiter was handed a hold that had expired while its token was on the way.
    assert_clean([Run::new(1_798_333_001_335)]);
    // The failure of a job re-created a record that the server had lost, so the next tick was skipped.
    assert_clean([5_002_291, 6_024_213].map(Run::new));
    // A wait took its own grant for contention, which had expired during a pause and was still in the store.
    assert_clean([9_021_255, 11_013_714].map(Run::new));
    // A blocked caller took its abandoned grant on a silent session for contention, so a tick was skipped.
    assert_clean([1_798_353_087_770, 1_798_353_127_320].map(Run::new));
    // After a pause, a single attempt overtook the abandon of its first request, so a tick was skipped.
    assert_clean([1_798_357_136_908, 1_798_357_184_876].map(Run::new));
    // It overtook the cleanup of a grant that had expired during the pause, too.
    assert_clean([Run::new(1_798_357_274_254)]);
    // A probe's grant that no waiter took counted as a holder in this process.
    assert_clean([1_798_357_168_173, 1_798_357_259_589, 1_798_357_133_955].map(Run::new));
    // A reader's single attempt ended with the lost races of an earlier reader.
    assert_clean([Run::new(1_798_357_261_434)]);
    // Single attempts timed out behind a cleanup that kept losing races, and had nothing to remove.
    assert_clean([Run::new(1_798_398_021_150)]);
    // A hold that was on its way to a waiter who had left counted as a holder in this process.
    assert_clean([106_558, 168_496, 179_516, 282_959].map(Run::new));
    // After a failed request, a wait was granted in a lost reply, and a probe took that for contention.
    assert_clean([114_179, 123_816, 158_010, 170_451, 323_531].map(Run::new));
    // A job's own request kept the lock beyond its lapse, so its tick was skipped.
    assert_clean([123_354, 174_414, 227_532, 284_711].map(Run::new));
    // The polls of two waits always overlapped, so neither showed the holder.
    assert_clean([Run::new(172_359)]);
    // A job gave up recording its success after 4 s, although its lock survived the outage.
    assert_clean([47, 107, 1047].map(Run::new));
    // Its last write was sent into the outage, and timed out when the server was back.
    assert_clean([Run::new(7927)]);
    // The only place was reserved for new waits for ever longer times, so an older wait starved.
    assert_clean([Run::new(419)]);
    // A place stayed vacant for 5 s after a full server had room again.
    assert_clean([2769, 4419].map(Run::new));
    // A later tick recorded a start whose reply was lost as a crash, so its caller failed instead of running.
    assert_clean([504_077, 1_798_677_103_097].map(Run::new));
    // After a lost record, a run's late write started the interval again, so the next tick was skipped.
    assert_clean([Run::new(258_291)]);
    // The others skipped for a start whose reply was lost, and its caller skipped for the next run.
    assert_clean([Run::new(1_798_708_715_454)]);
    // A machine held the lock only to find that it must skip, and a later one skipped for it.
    assert_clean([Run::new(4_018_791)]);
    // On sessions, the others gave a stalled winner only 5 s, and then reported its tick as missed.
    assert_clean([18_577, 19_087, 24_147, 4_088_986].map(Run::new));
    assert_clean([1_798_708_712_507, 1_798_708_719_137, 1_798_708_719_447, 1_798_803_627_407].map(Run::new));
    // Polls kept all sessions of a small pool busy, so a waiter got none.
    assert_clean([Run::new(4_004_619)]);
    // The others skipped for a winner that never got to its start, and that winner skipped for the next run.
    assert_clean([Run::new(20_091_953)]);
    // A wait on a store took the token of its own grant, whose reply was lost, for a rival's.
    assert_clean([Run::new(20_017_490)]);
    // A holder skipped for a former holder's start. Its own arrived late, and the former holder skipped for that.
    assert_clean([30_040_793, 30_087_271].map(Run::new));
    // An expired wait asked again during an outage, and reported a holder that had left seconds before.
    assert_clean([Run::new(70_017_605)]);
    // After a pause, the later locks of `acquire_all` got the time for a request anew.
    assert_clean([70_057_769, 70_065_789].map(Run::new));
    // The cleanup of another attempt interrupted an upgrade, which then failed as lost.
    assert_clean([Run::new(70_036_105)]);
}
