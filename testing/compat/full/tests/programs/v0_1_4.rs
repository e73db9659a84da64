//! Programs on what 0.1.4 added: schedules, the loops that follow them, `renew_lease`, etcd and Azure's store.

use std::time::{Duration, SystemTime};

use pilotman::azure::AzureBlob;
use pilotman::blocking::{self, CancelToken};
use pilotman::etcd::Etcd;
use pilotman::testing::TestLocks;
use pilotman::{ErrorKind, JobOutcome, Locks, Primitive, Result, Schedule};
use tokio::sync::{mpsc, oneshot};

pub const HOUR: Duration = Duration::from_secs(3600);
const LIMIT: Duration = Duration::from_secs(60);
const EVERY_SECOND: &str = "* * * * * *";

/// Returns the time that is so many hours after the start of Saturday, 28 March 2026, in UTC. Berlin's clocks go
/// forward at hour 25.
pub fn hour(count: u32) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_774_656_000) + count * HOUR
}

/// Machines with different releases must derive the same due times.
#[test]
fn schedules_keep_their_due_times() -> Result<()> {
    for (text, due) in [
        ("0 3 * * *", 27),
        ("0 0 */5 * * *", 15),
        ("@hourly", 13),
        ("@weekly", 24),
        ("@monthly", 96),
        ("@daily America/New_York", 28),
        ("0 20 * * mon-fri Europe/Berlin", 66),
        // The day or the weekday is enough.
        ("0 0 15 * 1", 48),
        // The clocks skip this time.
        ("30 2 * * * Europe/Berlin", 25),
    ] {
        let schedule: Schedule = text.parse()?;
        assert_eq!(schedule.next_after(hour(12)), Some(hour(due)), "{text}");
        assert_eq!(schedule.latest_at(hour(due)), Some(hour(due)), "{text}");
    }
    assert_eq!("sometimes".parse::<Schedule>().unwrap_err().kind(), ErrorKind::Misconfigured);
    Ok(())
}

#[tokio::test]
async fn job_runs_once_for_each_due_time() -> Result<()> {
    let test = TestLocks::new();
    test.set_wall_time(hour(4));
    let job = test.locks().mutex("report").job().schedule("0 3 * * * UTC".parse()?);
    for tick in ["2026-03-28T03:00:00Z", "2026-03-29T03:00:00Z"] {
        assert!(matches!(job.run(async |_| ()).await?, JobOutcome::Ran(())));
        assert!(job.run(async |_| ()).await?.is_skipped());
        let status = job.status().await?;
        assert_eq!(status.last_run.expect("a run").tick.as_deref(), Some(tick));
        assert_eq!(status.schedule.as_deref(), Some("0 3 * * * UTC"));
        assert!(!status.is_retired);
        test.advance(24 * HOUR);
    }
    Ok(())
}

#[tokio::test]
async fn spawned_loop_runs_until_its_shutdown() -> Result<()> {
    let job = Locks::memory().mutex("report").job().schedule(EVERY_SECOND.parse()?).start_within(HOUR);
    let (stop, stopped) = oneshot::channel();
    let (sender, mut runs) = mpsc::unbounded_channel();
    let service = tokio::spawn(async move {
        let shutdown = async { stopped.await.expect("a signal") };
        job.run_on_schedule(
            shutdown,
            async |run| run.ensure_held().map(|()| run.due()),
            |due, outcome| {
                if let Ok(JobOutcome::Ran(seen)) = outcome {
                    sender.send((due, seen)).expect("a receiver");
                }
            },
        )
        .await
    });
    let (due, seen) = tokio::time::timeout(LIMIT, runs.recv()).await.expect("a run in time").expect("a run");
    assert_eq!(due, seen);
    stop.send(()).expect("a running loop");
    tokio::time::timeout(LIMIT, service).await.expect("an end in time").expect("no panic")
}

#[test]
fn blocking_loop_runs_until_it_is_cancelled() -> Result<()> {
    let shutdown = CancelToken::new();
    let job = blocking::Locks::memory().mutex("report").with_cancel(&shutdown).job().schedule(EVERY_SECOND.parse()?);
    let (sender, ticks) = std::sync::mpsc::channel();
    let service = std::thread::spawn(move || job.run_on_schedule(|run, _cancel| sender.send(run.tick()), |_, _| ()));
    assert!(ticks.recv_timeout(LIMIT).expect("a run").ends_with('Z'));
    shutdown.cancel();
    service.join().expect("no panic")
}

#[tokio::test]
async fn renewal_sets_the_time_of_a_detached_hold() -> Result<()> {
    let test = TestLocks::new();
    let mutex = test.locks().mutex("deploy");
    let id = mutex.acquire().await?.detach(HOUR).await?;
    mutex.renew_lease(&id, 3 * HOUR).await?;
    test.advance(2 * HOUR);
    assert!(mutex.try_acquire().await?.is_none());
    test.advance(2 * HOUR);
    assert_eq!(mutex.renew_lease(&id, HOUR).await.unwrap_err().kind(), ErrorKind::Lost);
    Ok(())
}

#[test]
fn typed_options_name_the_same_locks_as_urls() -> Result<()> {
    let etcd = Locks::builder().use_etcd(Etcd::hosts(["a", "b:2380"])?.prefix("/app/"));
    let azure = Locks::builder().use_azure(AzureBlob::emulator("locks")?.etag_locking(true));
    for (typed, url) in [(etcd, "etcd://a,b:2380/app"), (azure, "azblob://locks?emulator=true&locking=etag")] {
        let name = |locks: Locks| locks.physical_name("job", Primitive::Write);
        assert_eq!(name(typed.build()?)?, name(Locks::open(url)?)?, "{url}");
    }
    Ok(())
}
