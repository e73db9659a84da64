//! Tests calls in which another client writes between the read and the write that relies on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_azure::azure_core::http::policies::{Policy, PolicyResult};
use pilotman_azure::azure_core::http::{Context, Method, Request};
use pilotman_azure::{AzureBackend, AzureBlob, fence};
use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion};
use pilotman_core::{ErrorKind, Fence, LockOptions, Locks, Name};
use pilotman_testkit::wait::{LIMIT, until};

use crate::common::{azurite, key_options, locks_with, new_container, wait_until};
use crate::middlebox::with_policy;
use crate::records::job_runs;
use crate::tokens::token_of;

/// Holds back the requests that have one method.
#[derive(Debug)]
struct Gate {
    method: Method,
    is_reached: AtomicBool,
    is_open: AtomicBool,
}

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for Gate {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        if request.method() == self.method {
            self.is_reached.store(true, Ordering::SeqCst);
            until("the gate opens", || self.is_open.load(Ordering::SeqCst)).await;
        }
        next[0].send(ctx, request, &next[1..]).await
    }
}

impl Gate {
    fn new(method: Method) -> Arc<Self> {
        Arc::new(Self { method, is_reached: AtomicBool::new(false), is_open: AtomicBool::new(false) })
    }

    /// Runs `rival` while the first request waits at the gate.
    async fn overtake<T>(&self, rival: impl Future<Output = T>) -> T {
        until("a request reaches the gate", || self.is_reached.load(Ordering::SeqCst)).await;
        let output = rival.await;
        self.is_open.store(true, Ordering::SeqCst);
        output
    }

    /// Prunes until a blob is old enough for a deletion to be sent.
    async fn prune(&self, locks: &Locks) {
        wait_until("a deletion", async || {
            locks.prune(Duration::ZERO).await.unwrap();
            self.is_reached.load(Ordering::SeqCst)
        })
        .await;
    }
}

/// Returns a backend, and the `Locks` that keep it open.
fn open(azure: AzureBlob) -> (Arc<AzureBackend>, Locks) {
    let backend = Arc::new(AzureBackend::new(azure).unwrap());
    (backend.clone(), Locks::builder_shared(backend).options(LockOptions::default().operation_timeout(LIMIT)).build())
}

fn record(token: u64, revision: u32) -> NewRecord {
    NewRecord { version: RecordVersion { token, revision }, value: format!("{token}.{revision}"), keep: None }
}

#[tokio::test]
async fn write_yields_only_to_a_newer_record_that_arrives_after_its_read() {
    let (endpoint, own) = (azurite(), record(5, 2));
    for (uses_etags, exists) in [(false, false), (false, true), (true, false), (true, true)] {
        let (container, name) = new_container(&endpoint, "race").await;
        let (rival, _locks) = open(key_options(&endpoint, &name).etag_locking(uses_etags));
        let rival = rival.extensions().records.unwrap();
        for (arriving, is_newer) in [(record(6, 1), true), (record(5, 3), true), (record(5, 1), false)] {
            let key = RecordKey { name: Name::new(arriving.value.as_str()).unwrap(), kind: RecordKind::Job };
            if exists {
                assert!(rival.write(&key, &record(4, 1)).await.unwrap());
            }
            let gate = Gate::new(Method::Put);
            let azure = AzureBlob::container_client(with_policy(&container, gate.clone()));
            let (writer, _locks) = open(azure.etag_locking(uses_etags));
            let write = writer.extensions().records.unwrap().write(&key, &own);
            let (late, first) = tokio::join!(write, gate.overtake(rival.write(&key, &arriving)));

            let case = format!("{arriving:?}, ETags: {uses_etags}, exists: {exists}");
            assert_eq!((first.unwrap(), late.unwrap()), (true, !is_newer), "{case}");
            let expected = if is_newer { &arriving } else { &own };
            assert_eq!(rival.read(&key).await.unwrap().unwrap().value, expected.value, "{case}");
        }
    }
}

#[tokio::test]
async fn upload_is_refused_if_a_newer_holder_writes_after_its_check() {
    let (container, _) = new_container(&azurite(), "race").await;
    let [older, newer] = [1, 2].map(|token| Fence::new("m", "redis/mutex", token).unwrap());
    fence::upload(&container.blob_client("existing"), &older, "first", None).await.unwrap();
    for name in ["existing", "missing"] {
        let (gate, direct) = (Gate::new(Method::Put), container.blob_client(name));
        let gated = with_policy(&container, gate.clone()).blob_client(name);
        let rival = gate.overtake(Box::pin(fence::upload(&direct, &newer, "newer", None)));
        let (late, first) = tokio::join!(fence::upload(&gated, &older, "late", None), rival);
        first.unwrap();
        assert_eq!(late.map_err(|error| error.kind()), Err(ErrorKind::Stale), "{name}");
        assert_eq!(direct.download(None).await.unwrap().body.collect().await.unwrap(), "newer", "{name}");
    }
}

#[tokio::test]
async fn prune_spares_a_lock_that_is_taken_after_the_listing() {
    let (endpoint, gate) = (azurite(), Gate::new(Method::Delete));
    let (container, name) = new_container(&endpoint, "race").await;
    let pruner = locks_with(AzureBlob::container_client(with_policy(&container, gate.clone())).etag_locking(true));
    let mutex = locks_with(key_options(&endpoint, &name).etag_locking(true)).mutex("a");
    mutex.acquire().await.unwrap().finish().await.unwrap();
    let ((), guard) = tokio::join!(gate.prune(&pruner), gate.overtake(async { mutex.acquire().await.unwrap() }));
    assert!(pruner.mutex("a").try_acquire().await.unwrap().is_none(), "two holders");
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn prune_spares_a_counter_that_is_used_after_its_read() {
    for is_released in [false, true] {
        let (endpoint, gate) = (azurite(), Gate::new(Method::Delete));
        let (container, name) = new_container(&endpoint, "race").await;
        let pruner = locks_with(AzureBlob::container_client(with_policy(&container, gate.clone())));
        let locks = locks_with(key_options(&endpoint, &name));
        token_of(&locks, "a").await;
        let arrive = async {
            if is_released {
                token_of(&locks, "a").await;
                return None;
            }
            // Without a token, the client that wrote the blob last leaves its ETag unchanged.
            Some(locks.mutex("a").try_acquire().await.unwrap().expect("the lock is free"))
        };
        let ((), guard) = tokio::join!(gate.prune(&pruner), gate.overtake(arrive));
        assert!(container.blob_client("a").exists().await.unwrap(), "released: {is_released}");
        if let Some(guard) = guard {
            guard.finish().await.unwrap();
        }
    }
}

#[tokio::test]
async fn prune_spares_the_record_of_a_job_that_runs_after_the_listing() {
    let (endpoint, gate) = (azurite(), Gate::new(Method::Delete));
    let (container, name) = new_container(&endpoint, "race").await;
    let pruner = locks_with(AzureBlob::container_client(with_policy(&container, gate.clone())));
    let (backend, _locks) = open(key_options(&endpoint, &name));
    let key = RecordKey { name: Name::new("a").unwrap(), kind: RecordKind::Job };
    let withdrawn = NewRecord { value: "withdrawn".into(), ..record(1, 1) };
    assert!(backend.extensions().records.unwrap().write(&key, &withdrawn).await.unwrap());
    let locks = || locks_with(key_options(&endpoint, &name));
    let ((), has_run) = tokio::join!(gate.prune(&pruner), gate.overtake(async { job_runs(&locks(), "a").await }));
    assert!(has_run);
    assert!(!job_runs(&locks(), "a").await, "the job ran twice");
}
