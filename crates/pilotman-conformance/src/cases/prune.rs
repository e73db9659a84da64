//! Tests pruning. It affects a whole namespace, so the runner gives these cases theirs alone.

use std::time::Duration;

use pilotman_core::blocking::{JobStart, Locks};
use pilotman_core::{ErrorKind, JobOutcome};

use super::{only, test_case};
use crate::case::{Case, Forms};
use crate::context::{Ctx, STEP_TIMEOUT, eventually};

const NEEDS: &[&str] = &["mutex", "fencing", "records", "inspect", "prune"];

// The blocking form of these calls only waits for the async one. So these cases count as async, which every
// fixture runs.
pub(super) const CASES: &[Case] = &[
    only(Forms::Async, test_case("prune", "removes_only_old_records", NEEDS, removes_only_old_records)),
    only(Forms::Async, test_case("prune", "spares_held_locks", NEEDS, spares_held_locks)),
];

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a client, or skips the case. A backend that wraps another one may pass on the claim without the method.
fn pruner(ctx: &Ctx) -> Option<Locks> {
    let locks = Locks::from(ctx.client().locks);
    if let Err(error) = locks.prunable(HOUR) {
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        ctx.skip(error.to_string());
        return None;
    }
    Some(locks)
}

/// Runs a job whose record is needed only for a moment, and returns its token.
fn run_job(locks: &Locks, name: &str) -> u64 {
    let guard = locks.mutex(name).fenced().unwrap().acquire().unwrap();
    let job = locks.mutex(name).job().at_least(Duration::from_millis(1));
    let JobStart::Started(run) = job.start(&guard).unwrap() else { panic!("the job was skipped") };
    run.finish(true).unwrap();
    let token = guard.token();
    guard.release().unwrap();
    token
}

/// Prunes until the job has no record. A server's clock may count whole seconds.
fn prune_job(locks: &Locks, name: &str) {
    eventually(STEP_TIMEOUT, "the record is pruned", || {
        let removed = locks.prune(Duration::ZERO).unwrap();
        locks.mutex(name).job().last_run().unwrap().map_or(Ok(()), |last| Err(format!("{last}; pruned {removed:?}")))
    });
}

fn removes_only_old_records(ctx: &Ctx) {
    let Some(pruner) = pruner(ctx) else { return };
    let locks = Locks::from(ctx.client().locks);
    let name = ctx.mutex_name();
    let token = run_job(&locks, &name);
    for older_than in [HOUR, Duration::MAX] {
        assert!(pruner.prune(older_than).unwrap().iter().all(|leftover| leftover.age >= older_than));
    }
    eventually(STEP_TIMEOUT, "the record is prunable", || match pruner.prunable(Duration::ZERO).unwrap().len() {
        0 => Err("nothing".into()),
        _ => Ok(()),
    });
    let outcome = locks.mutex(&name).job().at_least(HOUR).run(|_, _| ()).unwrap();
    assert!(matches!(outcome, JobOutcome::SkippedRecent(_)), "the record is gone too early: {outcome:?}");
    prune_job(&pruner, &name);
    // A new client remembers no token.
    assert!(run_job(&Locks::from(ctx.client().locks), &name) > token, "the token went back");
    let guard = locks.mutex(&name).acquire().unwrap();
    assert!(pruner.mutex(&name).try_acquire().unwrap().is_none(), "a pruned lock has two holders");
    guard.release().unwrap();
}

fn spares_held_locks(ctx: &Ctx) {
    let Some(pruner) = pruner(ctx) else { return };
    let locks = Locks::from(ctx.client().locks);
    let [job, election, free] = [(); 3].map(|()| ctx.mutex_name());
    run_job(&locks, &job);
    let guard = locks.mutex(&job).acquire().unwrap();
    let leadership = locks.election(&election).campaign("leader").unwrap();
    // Once this later record is old enough, so are the other two.
    run_job(&locks, &free);
    prune_job(&pruner, &free);
    assert!(pruner.mutex(&job).job().last_run().unwrap().is_some(), "the record of a held lock was pruned");
    assert_eq!(pruner.election(&election).leader().unwrap().expect("the leader was pruned").value(), "leader");
    for name in [&job, &election] {
        assert!(pruner.mutex(name).try_acquire().unwrap().is_none(), "a held lock was freed");
    }
    guard.release().unwrap();
    leadership.resign().unwrap();
}
