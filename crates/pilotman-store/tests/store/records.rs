//! The records of elections and jobs.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::clock::ManualClock;
use pilotman_core::{Locks, Name};
use pilotman_store::StoreBackend;

use crate::HOUR;
use crate::memory::Memory;

/// Returns the backend of a new process, and the `Locks` that keep it open.
fn process(store: &Memory) -> (Arc<StoreBackend<Memory>>, Locks) {
    let backend = Arc::new(StoreBackend::new(store.clone()));
    (backend.clone(), Locks::builder_shared(backend).build())
}

fn record(token: u64, revision: u32) -> NewRecord {
    NewRecord { version: RecordVersion { token, revision }, value: format!("{token}.{revision}"), keep: None }
}

#[tokio::test]
async fn a_write_yields_only_to_a_newer_record_that_arrives_after_its_read() {
    let own = record(5, 2);
    for (kind, exists) in [(RecordKind::Job, false), (RecordKind::Job, true), (RecordKind::Election, true)] {
        for (arriving, is_newer) in [(record(6, 1), true), (record(5, 3), true), (record(5, 1), false)] {
            let (store, elsewhere) = (Memory::default(), Memory::default());
            let [writer, earlier, rival] = [&store, &store, &elsewhere].map(process);
            let key = RecordKey { name: Name::new("x").unwrap(), kind };
            if exists {
                assert!(earlier.0.write(&key, &record(4, 1)).await.unwrap());
            }
            assert!(rival.0.write(&key, &arriving).await.unwrap());
            store.server().overtaking_text = Some(elsewhere.server().objects["mutex/x"].body.clone());

            assert_eq!(writer.0.write(&key, &own).await.unwrap(), !is_newer, "{arriving:?}, exists: {exists}");
            let expected = if is_newer { &arriving } else { &own };
            assert_eq!(earlier.0.read(&key).await.unwrap().unwrap().value, expected.value);
        }
    }
}

#[tokio::test]
async fn each_run_starts_the_interval_again() {
    let store = Memory::default();
    for (hours, is_skipped) in [(0, false), (3, false), (4, true), (6, false)] {
        store.server().time = hours * HOUR;
        let outcome = store.locks().mutex("x").job().at_least(2 * HOUR).run(async |_| ()).await.unwrap();
        assert_eq!(outcome.is_skipped(), is_skipped, "after {hours} h");
    }
}

/// The store shows whole seconds, so the write may have come at the very end of its second.
#[tokio::test]
async fn rounded_times_never_make_a_record_too_old() {
    let store = Memory::default();
    let backend = Arc::new(StoreBackend::new(store.clone()));
    let _locks = Locks::builder_shared(backend.clone()).clock(ManualClock::new()).build();
    let key = RecordKey { name: Name::new("x").unwrap(), kind: RecordKind::Job };
    assert!(backend.write(&key, &record(1, 1)).await.unwrap());
    store.server().time = Duration::from_secs(30);
    assert_eq!(backend.read(&key).await.unwrap().unwrap().age, Duration::from_secs(29));
}
