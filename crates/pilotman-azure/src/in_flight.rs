//! Tracks in-flight attempts. The service may still carry out a dropped request, and the resulting lease would block
//! others until it expires. So an attempt awaits its responses even if its caller gives up, and then releases any
//! unwanted lease.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::backend::{Attempt, AttemptId, BackendError, Budget, Effect};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, ErrorKind, Result};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::blob::Blob;
use crate::failure;
use crate::hold::{self, Acquired, LeaseRequest, Lock, lease_id};
use crate::retry::retry;
use crate::store::{Store, within};

/// How long an attempt may run beyond the lease duration. A lease granted after that is left to expire.
const EXTRA_TIME: Duration = Duration::from_secs(5);

type AttemptMap = HashMap<AttemptId, AttemptState>;

/// The attempts whose requests are still running, and those of waiters whose last request acquired nothing.
#[derive(Default)]
pub(crate) struct InFlight {
    attempts: Arc<Mutex<AttemptMap>>,
    /// The runtime that runs the attempts.
    runtime: OnceLock<Handle>,
}

/// The state of an attempt.
#[derive(Clone)]
enum AttemptState {
    /// Running, or with an unknown result. The channel's value becomes `true` when the attempt ends.
    Pending(watch::Receiver<bool>),
    /// The attempt acquired nothing.
    Refused,
}

impl InFlight {
    fn attempts(&self) -> MutexGuard<'_, AttemptMap> {
        lock(&self.attempts)
    }

    /// Makes an attempt. If the future is dropped, [`Self::undo`] must follow.
    pub(crate) async fn attempt(&self, store: &Arc<Store>, attempt: &Attempt) -> Result<Option<Acquired>> {
        let lock: &Lock = attempt.spec.prepared();
        let id = attempt.id;
        store.unsettled.begin(&lock.blob, &lease_id(id), store.now());
        let (end_sender, end_receiver) = watch::channel(false);
        let previous_state = self.attempts().insert(id, AttemptState::Pending(end_receiver));
        // If this waiter's previous try was refused, expect the blob to exist.
        let request = lock.request(attempt.spec.lease, !matches!(previous_state, Some(AttemptState::Refused)));
        let (reply, reply_receiver) = oneshot::channel();
        let runtime = self.runtime.get_or_init(Handle::current);
        let task = run_attempt(self.attempts.clone(), store.clone(), lock.clone(), id, request, reply, end_sender);
        runtime.spawn(Budget::current().scope(Box::pin(task)));
        let answer = reply_receiver.await.unwrap_or_else(|_| {
            Err(Error::new(ErrorKind::Closed, "the runtime of the backend has ended").with_effect(Effect::Unknown))
        });
        let acquired_nothing = match &answer {
            Ok(acquired) => acquired.is_none(),
            Err(error) => error.has_no_effect(),
        };
        if acquired_nothing || answer.is_ok() {
            store.unsettled.settle(&lock.blob, &lease_id(id));
        }
        if acquired_nothing && attempt.waits {
            // A waiter tries again, so keep its entry. The engine calls `abandon` when the waiter gives up.
            drop(self.attempts().insert(id, AttemptState::Refused));
        } else {
            // The attempt has ended, so a release need not wait for it.
            drop(self.attempts().remove(&id));
        }
        answer
    }

    /// Spawns a task on the runtime that runs attempts. Does nothing before the first attempt, but no hold exists
    /// at that point.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = self.runtime.get() {
            runtime.spawn(task);
        }
    }

    /// Returns whether an attempt is known to have acquired nothing. If so, removes its entry.
    pub(crate) fn take_refused(&self, attempt: &Attempt) -> bool {
        let mut attempts = self.attempts();
        let is_refused = matches!(attempts.get(&attempt.id), Some(AttemptState::Refused));
        if is_refused {
            attempts.remove(&attempt.id);
        }
        is_refused
    }

    /// Releases what an attempt has acquired. Fails while one of its requests can still be granted.
    pub(crate) async fn undo(&self, store: &Store, attempt: &Attempt) -> Result<()> {
        let Lock { blob, .. } = attempt.spec.prepared::<Lock>();
        let id = lease_id(attempt.id);
        let began = store.unsettled.abandon(blob, &id);
        let state = self.attempts().remove(&attempt.id);
        if let (Some(AttemptState::Pending(mut end_receiver)), Some(began)) = (state, began) {
            // A healthy attempt is about to end. One whose connection is silent must not keep its lease meanwhile.
            let limit = began.after(attempt.spec.operation_timeout() / 2).since(store.now());
            // A closed channel also means that the task has ended.
            within(store.environment(), limit, async { end_receiver.wait_for(|has_ended| *has_ended).await.is_ok() })
                .await;
        }
        release_unanswered(store, blob, &id).await?;
        hold::undo(store, blob, &id).await?;
        store.unsettled.settle(blob, &id);
        Ok(())
    }
}

/// Releases what the unanswered acquires of an abandoned attempt have got so far. Fails if one can still arrive.
async fn release_unanswered(store: &Store, blob: &Blob, id: &str) -> Result<()> {
    let Some(acquires) = store.unsettled.acquires_if_unanswered(blob, id) else { return Ok(()) };
    // The engine repeats this for a lease. `retry` would report each answer as progress, and keep `close` waiting.
    match blob.release(id).await {
        Ok(()) if acquires == 1 => {
            store.unsettled.note_arrival(blob, id);
            Ok(())
        }
        Err(error) if !failure::is_lease_lost(&error) => Err(store.release_error("can't release the lease", &error)),
        _ => Err(Error::unavailable("a request for the lease got no answer, and may still be granted")),
    }
}

/// Returns whether the service confirms that no unsettled id holds a leased blob. Asks only while an abandoned
/// attempt keeps the engine from trusting a refusal.
pub(crate) async fn confirms_rival(store: &Store, blob: &Blob) -> bool {
    let Some(ids) = store.unsettled.ids_if_abandoned(blob) else { return false };
    let is_not_holder = |id: String| async move {
        let answer = retry(store, || blob.check_lease(&id)).await.answer;
        answer.is_err_and(|error| failure::has_code(&error, &["LeaseIdMismatchWithBlobOperation"]))
    };
    !join_all(ids.into_iter().map(is_not_holder)).await.contains(&false)
}

/// Runs an attempt to its end, and releases what it acquired if nobody wants it any more.
async fn run_attempt(
    attempts: Arc<Mutex<AttemptMap>>,
    store: Arc<Store>,
    target: Lock,
    attempt: AttemptId,
    request: LeaseRequest,
    reply: oneshot::Sender<Result<Option<Acquired>>>,
    end_sender: watch::Sender<bool>,
) {
    let blob = &target.blob;
    let id = lease_id(attempt);
    let acquire = hold::acquire(&store, blob, &id, request, || reply.is_closed());
    // An infinite lease must be released however late it is granted, so that case has no timeout.
    let answer = match request.lease {
        Some(lease) => within(store.environment(), lease + EXTRA_TIME, acquire)
            .await
            .unwrap_or_else(|| Err(Error::unavailable("the service did not respond in time"))),
        None => acquire.await,
    };
    // If the caller has given up, the send fails and this task releases the lease. `undo` may release it at the same
    // time, which is harmless.
    let unwanted = reply.send(answer).err();
    if unwanted.is_some() {
        // A later `undo` doesn't need the entry, because it queries the service.
        lock(&attempts).remove(&attempt);
    }
    end_sender.send_replace(true);
    let needs_undo = match unwanted {
        // Unlike `undo`, this doesn't begin with a read, for which a program that is exiting may have no time. But
        // it leaves the blob if the lease has already ended.
        Some(Ok(Some(acquired))) => !hold::release(&store, blob, &id, &acquired.lease).await.unwrap_or(false),
        Some(Err(error)) => !error.has_no_effect(),
        Some(Ok(None)) | None => false,
    };
    while needs_undo && let Err(error) = hold::undo(&store, blob, &id).await {
        logs::debug!(%error, "can't release an unwanted lease yet");
        // Retry only for an infinite lease. A finite one expires by itself.
        let (None, Some(environment)) = (request.lease, store.environment()) else { break };
        Sleep::new(environment.clock.clone(), EXTRA_TIME).await;
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Spec;
    use pilotman_core::{LockOptions, Name, Primitive, Target};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::mpsc;

    use super::*;
    use crate::AzureBlob;

    const TIMEOUT: Duration = Duration::from_secs(30);
    const LEASED_BLOB: &str = "HTTP/1.1 200 OK\r\nx-ms-request-id: 1\r\netag: \"0x1\"\r\nx-ms-lease-state: leased\r\nx-ms-lease-duration: infinite\r\n\
                         content-length: 0\r\n\r\n";

    /// A request that the test service has received.
    #[derive(Debug, PartialEq, Eq)]
    enum Received {
        /// An acquire with this lease id. The service granted it, then closed the connection without responding.
        Acquire(String),
        /// A release with this lease id.
        Release(String),
    }

    /// A service with one blob. It grants every lease, but never responds to the acquire request.
    async fn silent_service() -> (u16, mpsc::UnboundedReceiver<Received>) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, received) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, sender.clone()));
            }
        });
        (port, received)
    }

    async fn serve(mut client: TcpStream, sender: mpsc::UnboundedSender<Received>) {
        let mut buffer = String::new();
        let mut part = [0; 4096];
        while let Ok(count @ 1..) = client.read(&mut part).await {
            buffer += &String::from_utf8_lossy(&part[..count]);
            let Some((head, _)) = buffer.split_once("\r\n\r\n") else { continue };
            let value = |name: &str| {
                let parse_line =
                    |line: &str| line.split_once(": ").filter(|(n, _)| *n == name).map(|(_, v)| v.to_owned());
                head.lines().find_map(parse_line).unwrap_or_default()
            };
            match value("x-ms-lease-action").as_str() {
                "acquire" => {
                    return sender.send(Received::Acquire(value("x-ms-proposed-lease-id"))).unwrap_or_default();
                }
                "release" => sender.send(Received::Release(value("x-ms-lease-id"))).unwrap_or_default(),
                _ => {}
            }
            let status = if value("x-ms-blob-type").is_empty() { "200 OK" } else { "201 Created" };
            let response = LEASED_BLOB.replace("200 OK", status);
            buffer.clear();
            if client.write_all(response.as_bytes()).await.is_err() {
                return;
            }
        }
    }

    fn store(port: u16) -> Arc<Store> {
        let endpoint = format!("http://127.0.0.1:{port}/locker");
        let azure = AzureBlob::endpoint(&endpoint, "locks").unwrap().account_key("c2VjcmV0").unwrap();
        Arc::new(Store::new(azure.keep_blobs(true)).unwrap())
    }

    fn attempt(store: &Store, id: u128, waits: bool) -> Attempt {
        let target = Target { name: Name::new("a").unwrap(), primitive: Primitive::Mutex };
        let lock = Lock { blob: Arc::new(store.blob("a").unwrap()), wants_token: false };
        let spec = Spec { target, options: LockOptions::default(), lease: None, prepared: Arc::new(lock) };
        Attempt { id: AttemptId(id), spec: Arc::new(spec), waits }
    }

    async fn next(received: &mut mpsc::UnboundedReceiver<Received>) -> Received {
        tokio::time::timeout(TIMEOUT, received.recv()).await.expect("a request arrives").expect("the service runs")
    }

    #[tokio::test]
    async fn abandoned_attempt_releases_its_lease() {
        let (port, mut received) = silent_service().await;
        let store = store(port);
        let in_flight = InFlight::default();
        let attempt = attempt(&store, 7, false);
        let mut request = Box::pin(in_flight.attempt(&store, &attempt));
        // Drop the attempt as soon as it runs, without a later `undo`.
        assert!(futures_util::poll!(request.as_mut()).is_pending());
        drop(request);
        let id = lease_id(attempt.id);
        assert_eq!(next(&mut received).await, Received::Acquire(id.clone()));
        loop {
            match next(&mut received).await {
                // The HTTP client may retry after a connection that closed without a response.
                Received::Acquire(again) => assert_eq!(again, id),
                other => break assert_eq!(other, Received::Release(id), "the lease is released"),
            }
        }
        assert!(in_flight.attempts().is_empty());
    }

    #[tokio::test]
    async fn attempt_that_is_abandoned_while_its_blob_is_created_requests_no_lease() {
        let (port, mut received) = silent_service().await;
        let endpoint = format!("http://127.0.0.1:{port}/locker");
        let azure = AzureBlob::endpoint(&endpoint, "locks").unwrap().account_key("c2VjcmV0").unwrap();
        let store = Arc::new(Store::new(azure).unwrap());
        let in_flight = InFlight::default();
        let attempt = attempt(&store, 6, false);
        assert!(futures_util::poll!(Box::pin(in_flight.attempt(&store, &attempt))).is_pending());
        in_flight.undo(&store, &attempt).await.unwrap();
        while let Ok(request) = received.try_recv() {
            assert_eq!(request, Received::Release(lease_id(attempt.id)));
        }
    }

    #[tokio::test]
    async fn undo_releases_lease_after_uncertain_error() {
        let (port, mut received) = silent_service().await;
        let store = store(port);
        let in_flight = InFlight::default();
        let attempt = attempt(&store, 8, true);
        let error = in_flight.attempt(&store, &attempt).await.err().expect("the response is lost");
        assert!(!error.has_no_effect() && error.is_retryable(), "{error}");
        assert!(in_flight.attempts().is_empty() && !in_flight.take_refused(&attempt));
        in_flight.undo(&store, &attempt).await.unwrap();
        let id = lease_id(attempt.id);
        while next(&mut received).await != Received::Release(id.clone()) {}
        assert!(in_flight.attempts().is_empty());
    }

    #[tokio::test]
    async fn refused_attempt_is_remembered_only_for_waiters() {
        // Nothing listens on port 1, so the attempt definitely has no effect.
        let store = store(1);
        let in_flight = InFlight::default();
        for (waits, expected_entries) in [(false, 0), (true, 1)] {
            let attempt = attempt(&store, 9, waits);
            let error = in_flight.attempt(&store, &attempt).await.err().expect("nothing listens");
            assert!(error.has_no_effect(), "{error}");
            assert_eq!(in_flight.attempts().len(), expected_entries);
            assert_eq!(in_flight.take_refused(&attempt), waits);
            assert!(in_flight.attempts().is_empty());
        }
    }
}
