//! Tests writes and prunes of a record that another client replaces between their requests.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::{LockOptions, Locks, Name};
use pilotman_testkit::wait::{self, with_timeout};
use pilotman_zookeeper::ZooKeeperBackend;

use crate::common::{ms, options, unique, zookeeper};
use crate::gate::{DELETE, Gate, MULTI, SET_DATA};

/// A client that reads and writes the record of one job.
struct Writer {
    locks: Locks,
    backend: Arc<ZooKeeperBackend>,
    key: RecordKey,
}

impl Writer {
    fn new(port: u16, directory: &str) -> Self {
        let zookeeper = options(port).session_timeout(ms(40_000)).directory(directory).unwrap();
        let backend = Arc::new(ZooKeeperBackend::new(zookeeper).unwrap());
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
    for (opcode, has_record) in [(SET_DATA, true), (MULTI, false)] {
        let (gate, directory) = (Gate::new(), unique("/records"));
        let [slow, fast] = [gate.port(), zookeeper()].map(|port| Writer::new(port, &directory));
        if has_record {
            assert!(fast.write(1, "first").await);
        }
        gate.close_for(opcode, "overtaken");
        let (is_written, ()) = tokio::join!(slow.write(2, "overtaken"), async {
            gate.wait_for_request().await;
            assert!(fast.write(3, "newer").await);
            gate.deliver();
        });
        assert_eq!((is_written, fast.value().await.as_deref()), (false, Some("newer")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_record_that_is_written_after_its_read() {
    let (gate, directory) = (Gate::new(), unique("/records"));
    let [slow, fast] = [gate.port(), zookeeper()].map(|port| Writer::new(port, &directory));
    assert!(fast.write(1, "first").await);
    gate.close_for(DELETE, "nightly");
    let (pruned, ()) = tokio::join!(slow.locks.prune(Duration::ZERO), async {
        gate.wait_for_request().await;
        assert!(fast.write(2, "newer").await);
        gate.deliver();
    });
    assert_eq!((pruned.unwrap().len(), fast.value().await.as_deref()), (0, Some("newer")));
}
