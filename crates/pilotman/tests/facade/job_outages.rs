//! Takes a real server away from a job on three replicas. The clients keep their default settings, because the question
//! is whether those outlast a real restart.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use pilotman::{Job, JobOutcome, JobState, Locks, Result, Schedule};
use pilotman_testkit::outage::{DurableServer, ForgetfulRedis, HangingRedis};
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::wait::{eventually, until, with_timeout};
use tokio::runtime::Runtime;

const NAME: &str = "report";
const REPLICAS: usize = 3;

#[test]
fn success_is_recorded_after_a_restart_of_redis_in_real_time() {
    if !is_skipped("redis") {
        check_outage_as_the_work_ends(DurableServer::redis());
    }
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "long: the server is away for 8 s"]
fn success_is_recorded_after_a_restart_of_the_table_in_real_time() {
    if !is_skipped("postgres") {
        check_outage_as_the_work_ends(DurableServer::table());
    }
}

#[cfg(feature = "mongodb")]
#[test]
#[ignore = "long: waits for two elections"]
fn success_is_recorded_after_an_election_of_mongodb_in_real_time() {
    if !is_skipped("mongodb") {
        check_outage_as_the_work_ends(DurableServer::mongodb());
    }
}

fn check_outage_as_the_work_ends(mut server: DurableServer) {
    let service = Service::start(&server.url(), Job::retry_failed);
    eventually("the work begins", || service.runs() > 0);
    server.interrupt(|| service.end_work());

    eventually("each replica reports a success", || service.reports_of(JobState::Succeeded) == REPLICAS);
    assert_eq!(service.runs(), 1, "work that had succeeded ran again");
    assert_eq!(service.reports_of(JobState::Crashed), 0);
    assert_eq!(service.runtime.block_on(recorded_state(&server.url())), JobState::Succeeded);
}

#[tokio::test]
#[ignore = "long: the server hangs for 20 s"]
async fn tick_runs_once_if_redis_hangs_after_storing_the_start_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    let server = HangingRedis::start();
    let call = async || {
        let job = Locks::connect(&server.url()).await?.mutex(NAME).job().tick("today").skip_if_held();
        with_timeout("the call returns", job.run(async |_| {})).await
    };
    let call_later = async || {
        until("the server has hung and recovered", || server.has_recovered()).await;
        call().await
    };
    let outcomes = tokio::join!(call(), call_later(), call_later());

    assert!(matches!(outcomes.0, Ok(JobOutcome::Ran(()))), "{outcomes:?}");
    for later in [&outcomes.1, &outcomes.2] {
        assert!(later.as_ref().is_ok_and(JobOutcome::is_skipped), "{outcomes:?}");
    }
    assert_eq!(recorded_state(&server.url()).await, JobState::Succeeded);
}

#[test]
fn waiting_replicas_do_not_repeat_a_run_that_redis_has_forgotten_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    let mut server = ForgetfulRedis::start();
    let service = Service::start(&server.url(), |job| job);
    eventually("the work begins", || service.runs() > 0);
    server.restart_once_watched_by(REPLICAS - 1);

    eventually("the waiting replicas report a crash", || {
        assert_eq!(service.runs(), 1, "a waiting replica has started the run again");
        service.reports_of(JobState::Crashed) == REPLICAS - 1
    });
}

/// The lock is lost only after the work has ended.
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres"))]
mod late_loss {
    use pilotman_testkit::outage::LateLoss;

    use super::*;

    #[cfg(feature = "etcd")]
    #[test]
    #[ignore = "long: the server is away for 15 s"]
    fn success_outlasts_its_lease_on_etcd_in_real_time() {
        if !is_skipped("etcd") {
            check_loss_after_the_work(LateLoss::etcd());
        }
    }

    #[cfg(feature = "postgres")]
    #[test]
    fn success_outlasts_an_unanswered_unlock_on_postgres() {
        if !is_skipped("postgres") {
            check_loss_after_the_work(LateLoss::postgres());
        }
    }

    #[cfg(feature = "mysql")]
    #[test]
    fn success_outlasts_an_unanswered_unlock_on_mysql() {
        if !is_skipped("mariadb") {
            check_loss_after_the_work(LateLoss::mariadb());
        }
    }

    fn check_loss_after_the_work(mut server: LateLoss) {
        // Another replica could get the lock before the success is on record.
        let service = Service::with_replicas::<1>(&server.url(), Job::retry_failed);
        eventually("the work begins", || service.runs() > 0);
        server.lose_lock_after(|| service.end_work());

        eventually("the replica reports a success", || service.reports_of(JobState::Succeeded) > 0);
        assert_eq!(service.runs(), 1, "work that had succeeded ran again");
        assert_eq!(service.progress.errors.load(Ordering::SeqCst), 0);
        assert_eq!(service.runtime.block_on(recorded_state(&server.url())), JobState::Succeeded);
    }
}

async fn recorded_state(url: &str) -> JobState {
    let job = Locks::connect(url).await.unwrap().mutex(NAME).job();
    job.status().await.unwrap().last_run.unwrap().state
}

/// Replicas with a daily job that is about to be due. Its work lasts until [`Self::end_work`].
struct Service {
    runtime: Runtime,
    progress: Arc<Progress>,
}

impl Service {
    fn start(url: &str, configure: fn(Job) -> Job) -> Self {
        Self::with_replicas::<REPLICAS>(url, configure)
    }

    fn with_replicas<const COUNT: usize>(url: &str, configure: fn(Job) -> Job) -> Self {
        let runtime = Runtime::new().unwrap();
        let progress = Arc::new(Progress::default());
        let replicas = [(); COUNT].map(|()| runtime.block_on(Locks::connect(url)).unwrap());
        let schedule = daily_at(SystemTime::now() + Duration::from_secs(3));
        for locks in replicas {
            let job = configure(locks.mutex(NAME).job().schedule(schedule.clone()));
            let progress = progress.clone();
            runtime.spawn(async move {
                job.run_on_schedule(pending(), |_| progress.work(), |_, outcome| progress.note(outcome)).await.unwrap();
            });
        }
        Self { runtime, progress }
    }

    fn end_work(&self) {
        self.progress.may_end.store(true, Ordering::SeqCst);
    }

    fn runs(&self) -> usize {
        self.progress.runs.load(Ordering::SeqCst)
    }

    fn reports_of(&self, state: JobState) -> usize {
        self.progress.reports.lock().unwrap().iter().filter(|reported| **reported == state).count()
    }
}

#[derive(Default)]
struct Progress {
    runs: AtomicUsize,
    errors: AtomicUsize,
    may_end: AtomicBool,
    /// What the replicas have said about the run, whether it was their own or another's.
    reports: Mutex<Vec<JobState>>,
}

impl Progress {
    async fn work(&self) {
        self.runs.fetch_add(1, Ordering::SeqCst);
        until("the test ends the work", || self.may_end.load(Ordering::SeqCst)).await;
    }

    fn note(&self, outcome: Result<JobOutcome<()>>) {
        println!("{outcome:?}");
        if outcome.is_err() {
            self.errors.fetch_add(1, Ordering::SeqCst);
        }
        let state = match outcome {
            Ok(JobOutcome::Ran(())) => JobState::Succeeded,
            Ok(JobOutcome::SkippedRecent(run)) => run.state,
            // A waiting replica may report the outage, and then tries again.
            _ => return,
        };
        self.reports.lock().unwrap().push(state);
    }
}

pub(crate) fn daily_at(time: SystemTime) -> Schedule {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    format!("{} {} {} * * *", seconds % 60, seconds / 60 % 60, seconds / 3600 % 24).parse().unwrap()
}
