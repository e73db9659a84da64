//! Tests operations of several requests, between which another client changes the keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use pilotman_core::backend::{NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::{LockOptions, Locks, Name};
use pilotman_etcd::{Etcd, EtcdBackend};
use pilotman_testkit::proxy::{Client, Proxy, Traffic};
use pilotman_testkit::wait::{self, with_timeout};

use crate::common::*;
use crate::late::frame_length;

/// A proxy that holds back the requests with a certain text.
struct Gate {
    proxy: Proxy,
    arrived: Arc<AtomicUsize>,
    admitted: Arc<AtomicUsize>,
}

impl Gate {
    fn new(port: u16, text: &'static str) -> Self {
        let (arrived, admitted) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let counters = (arrived.clone(), admitted.clone());
        let new_hook = move || {
            let (arrived, admitted) = counters.clone();
            move |traffic: Traffic<'_>, _: Client<'_>| {
                if matches!(traffic, Traffic::Request(frame) if String::from_utf8_lossy(frame).contains(text)) {
                    let earlier = arrived.fetch_add(1, SeqCst);
                    wait::eventually("the request may go on", || admitted.load(SeqCst) > earlier);
                }
            }
        };
        Self { proxy: Proxy::rewriting(port, frame_length, new_hook).unwrap(), arrived, admitted }
    }

    async fn wait_for_request(&self) {
        wait::until("a request is held back", || self.arrived.load(SeqCst) > self.admitted.load(SeqCst)).await;
    }

    fn admit_one(&self) {
        self.admitted.fetch_add(1, SeqCst);
    }

    fn open(&self) {
        self.admitted.store(usize::MAX, SeqCst);
    }
}

/// A client that reads and writes the record of one job.
struct Writer {
    locks: Locks,
    backend: Arc<EtcdBackend>,
    key: RecordKey,
}

impl Writer {
    fn new(port: u16, prefix: &str) -> Self {
        let backend = Arc::new(EtcdBackend::new(Etcd::hosts([format!("127.0.0.1:{port}")]).unwrap().prefix(prefix)));
        let patient = LockOptions::default().operation_timeout(wait::LIMIT);
        let locks = Locks::builder_shared(backend.clone()).options(patient).build();
        Self { locks, backend, key: RecordKey { name: Name::new("nightly").unwrap(), kind: RecordKind::Job } }
    }

    async fn write(&self, token: u64, value: &str) -> bool {
        let record = NewRecord { version: RecordVersion { token, revision: 0 }, value: value.into(), keep: None };
        with_timeout("the write ends", self.backend.write(&self.key, &record)).await.unwrap()
    }

    async fn value(&self) -> Option<String> {
        with_timeout("the read ends", self.backend.read(&self.key)).await.unwrap().map(|record| record.value)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_is_refused_if_a_newer_record_arrives_after_its_read() {
    let Some(cluster) = start(1, &[]) else { return };
    for (prefix, has_record) in [("/used/", true), ("/new/", false)] {
        let gate = Gate::new(cluster.ports()[0], "overtaken");
        let [slow, fast] = [gate.proxy.port(), cluster.ports()[0]].map(|port| Writer::new(port, prefix));
        if has_record {
            assert!(fast.write(1, "first").await);
        }
        let (is_written, ()) = tokio::join!(slow.write(2, "overtaken"), async {
            gate.wait_for_request().await;
            assert!(fast.write(3, "newer").await);
            gate.open();
        });
        assert_eq!((is_written, fast.value().await.as_deref()), (false, Some("newer")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_record_that_is_written_after_its_read() {
    let Some(cluster) = start(1, &[]) else { return };
    // Of a prune's requests, only the deletion has the record's whole key.
    let gate = Gate::new(cluster.ports()[0], "job:nightly");
    let [slow, fast] = [gate.proxy.port(), cluster.ports()[0]].map(|port| Writer::new(port, "/app/"));
    assert!(fast.write(1, "first").await);
    let (pruned, ()) = tokio::join!(slow.locks.prune(Duration::ZERO), async {
        gate.wait_for_request().await;
        assert!(fast.write(2, "newer").await);
        gate.open();
    });
    assert_eq!((pruned.unwrap().len(), fast.value().await.as_deref()), (0, Some("newer")));
}

/// An attempt that was overtaken four times joins the queue, where it must count its rivals again.
#[tokio::test(flavor = "multi_thread")]
async fn overtaken_attempt_gets_no_permit_of_a_semaphore_that_has_filled_up() {
    let Some(cluster) = start(1, &[]) else { return };
    for overtakes in [1, 4] {
        let gate = Gate::new(cluster.ports()[0], ":permit:");
        let [slow, fast] = [open_url(&format!("etcd://127.0.0.1:{}/app", gate.proxy.port())), open(&cluster)]
            .map(|locks| locks.semaphore(format!("after-{overtakes}"), 2).lease(LONG_LEASE));
        let mut rival = take(&fast).await;
        let attempt = tokio::spawn(async move { is_taken(&slow).await });
        for _ in 0..overtakes {
            gate.wait_for_request().await;
            rival.finish().await.unwrap();
            rival = take(&fast).await;
            gate.admit_one();
        }
        gate.wait_for_request().await;
        let _last = take(&fast).await;
        gate.open();
        assert!(attempt.await.unwrap(), "two permits have three holders");
    }
}
