//! Renewals, releases, waits and schedulers go on.

use std::cell::RefCell;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use pilotman::redis::{IncidentKind, RedisNode, Redlock};
use pilotman::{Guard, Locks, blocking};
use pilotman_testkit::proxy::Cut;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;
use pilotman_testkit::wait::with_timeout;
use tokio_util::sync::CancellationToken;

use super::{
    DEBUG, Files, Holders, INFO, LEASE, Log, TIMEOUT, behind_proxy, block_on, in_own_process, with_short_lease,
};

const EVERY_SECOND: &str = "* * * * * *";

#[test]
fn panic_stops_no_renewal_wait_or_release_in_real_time() {
    in_own_process(&["redis"], || {
        let (log, server) = (Log::panicking(DEBUG), shared("redis").unwrap());
        let (proxy, url) = behind_proxy(&server);
        let locks = with_short_lease(&url);
        let holders = Holders::start(&locks);
        proxy.cut(Cut::Reset);
        holders.assert_none_stops();

        let name = unique();
        let rival = with_short_lease(server.url()).mutex(&name);
        block_on(async {
            let guard = locks.mutex(&name).acquire().await.unwrap();
            assert!(rival.try_acquire_for(LEASE / 3).await.unwrap().is_none());
            drop(guard);
            locks.close().await;
            assert!(rival.try_acquire().await.unwrap().is_some());
        });
        log.assert_failed();
    });
}

#[test]
fn panic_stops_no_scheduler() {
    in_own_process(&[], || {
        let (log, files) = (Log::panicking(INFO), Files::new());
        let job = files.locks.mutex("job").job().schedule(EVERY_SECOND.parse().unwrap());
        let shutdown = CancellationToken::new();
        let mut runs = 0;
        // Each failed run is logged.
        let work = |_| {
            runs += 1;
            if runs == 2 {
                shutdown.cancel();
            }
            async { Err::<(), _>("no report today") }
        };
        let scheduler = job.run_on_schedule(shutdown.clone().cancelled_owned(), work, |_, _| ());
        block_on(async { with_timeout("the second run", scheduler).await }).unwrap();
        log.assert_failed();
    });
}

#[test]
fn panic_does_not_abort_a_thread_that_ends_with_a_guard() {
    thread_local! {
        static GUARD: RefCell<Option<Guard>> = const { RefCell::new(None) };
    }
    in_own_process(&[], || {
        // The subscriber has thread-local values too, and panics once they are gone.
        let (log, locks) = (Log::stalling(DEBUG), Locks::open("memory://").unwrap());
        let mutex = locks.mutex("a");
        let hold = move || GUARD.with_borrow_mut(|guard| *guard = Some(block_on(mutex.acquire()).unwrap()));
        thread::spawn(hold).join().unwrap();
        assert!(block_on(locks.mutex("a").try_acquire()).unwrap().is_some());
        log.assert_failed();
    });
}

/// The timer thread warns of that overrun.
#[test]
fn stall_at_the_overrun_of_a_blocking_job_stops_no_timeout() {
    in_own_process(&[], || {
        let (log, locks) = (Log::stalling(INFO), blocking::Locks::connect("memory://").unwrap());
        let job = locks.mutex("job").job().schedule(EVERY_SECOND.parse().unwrap());
        let (sender, started) = mpsc::channel();
        let work = move |_, _| {
            sender.send(()).unwrap();
            thread::sleep(10 * TIMEOUT);
        };
        thread::spawn(move || job.run_on_schedule(work, |_, _| ()));
        started.recv_timeout(TIMEOUT).unwrap();
        log.fail();
        log.assert_failed();
        assert!(locks.mutex("job").try_acquire_for(Duration::from_millis(100)).unwrap().is_none());
    });
}

#[test]
fn panic_in_on_incident_ends_no_reconnect() {
    in_own_process(&["redis"], || {
        let mut server = Node::start(&[]).unwrap();
        let (sender, incidents) = mpsc::channel();
        let node = RedisNode::from_url(&server.url()).unwrap().on_incident(move |incident| {
            sender.send(incident.kind.clone()).unwrap();
            panic!("on purpose");
        });
        let locks = Locks::builder().use_redis(node).operation_timeout(TIMEOUT).build().unwrap();
        block_on(locks.check()).unwrap();
        server.kill().unwrap();
        assert_eq!(incidents.recv_timeout(TIMEOUT), Ok(IncidentKind::Disconnected));
        server.restart().unwrap();
        block_on(locks.check()).unwrap();
        assert_eq!(incidents.recv_timeout(TIMEOUT), Ok(IncidentKind::Restarted));
    });
}

#[test]
fn panic_in_on_change_costs_no_lock_in_real_time() {
    in_own_process(&["redis"], || {
        let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
        let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
        let quorum = Redlock::from_url(&format!("redlock://{}", hosts.join(","))).unwrap();
        let quorum = quorum.on_change(|_| panic!("on purpose"));
        let locks = Locks::builder().use_redlock(quorum).lease(LEASE).operation_timeout(LEASE / 3).build().unwrap();
        Holders::start(&locks).assert_none_stops();
    });
}
