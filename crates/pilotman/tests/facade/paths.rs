//! Tests that a program which depends only on `pilotman` can name the types of its API.

use std::any::TypeId;

use pilotman::pilotman_core::Target;
use pilotman::{Locks, NodeVote, Primitive, Verdict, Vote, Votes, election, job};

/// Asserts that each name means the same type in the module and at the root.
macro_rules! assert_same_at_root {
    ($module:ident: $($name:ident $(<$argument:ty>)?),+) => {$(
        assert_eq!(TypeId::of::<$module::$name $(<$argument>)?>(), TypeId::of::<pilotman::$name $(<$argument>)?>());
    )+};
}

#[test]
fn jobs_and_elections_are_in_their_modules_and_at_the_root() {
    assert_same_at_root!(election: Candidate, Election, Leader, LeaderStatus, Leadership, Observer, Term);
    assert_same_at_root!(job: Job, JobOutcome<()>, JobRun, JobStart, JobState, JobStatus, LastRun);
    #[cfg(feature = "schedule")]
    assert_same_at_root!(job: Schedule, ScheduledRun);
    assert_eq!(TypeId::of::<<() as job::JobReturn>::Value>(), TypeId::of::<<() as pilotman::JobReturn>::Value>());
    assert_eq!(
        TypeId::of::<<() as election::TermReturn>::Output>(),
        TypeId::of::<<() as pilotman::TermReturn>::Output>()
    );
}

#[tokio::test]
async fn types_in_signatures_have_names() {
    let locks = Locks::memory();
    let core: &pilotman::pilotman_core::Locks = locks.as_core();
    let guard = core.mutex("a").acquire().await.unwrap();
    let votes: Option<Votes> = guard.votes();
    assert!(votes.is_none(), "only a quorum votes");

    let votes = Votes::new(1, [("node".to_owned(), Vote::Granted)]);
    assert!(matches!(votes.nodes[..], [NodeVote { vote: Vote::Granted, .. }]));
    assert_eq!(votes.verdict(), Verdict::Acquired);

    let _: fn(&pilotman::pilotman_core::backend::Spec) -> (&Target, Primitive) =
        |spec| (&spec.target, spec.target.primitive);
}
