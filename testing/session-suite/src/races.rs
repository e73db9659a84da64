//! Lets a rival act between the requests of one call. A proxy holds back each request in turn, so no case depends on
//! timing, or on the text of a statement.

use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};

use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion};
use pilotman_core::{LockOptions, Locks, Name};
use pilotman_session::SessionOptions;
use pilotman_testkit::proxy::{Proxy, Traffic, unframed};
use pilotman_testkit::wait::with_timeout;
use tokio::sync::oneshot;

use crate::helpers::{TIMEOUT, acquire_at_once, ms, release};

/// No call takes this many requests.
const MAX_REQUESTS: usize = 20;

/// Creates a backend for a port on 127.0.0.1, which keeps its records in the named table.
pub type Connect<'a> = &'a dyn Fn(u16, &str, SessionOptions) -> Arc<dyn Backend>;

/// The first write also creates the table, which takes the most requests.
pub async fn newer_record_wins_during_the_first_write(port: u16, connect: Connect<'_>) {
    at_each_request(async |nth| {
        let race = Race::on_new_table(port, connect).await;
        race.overtake_write(nth, &unique_name(), version(5, 1), version(6, 0)).await
    })
    .await;
}

/// The newer record is a later revision of the same holder, or that of the next holder.
pub async fn newer_record_wins_during_an_update(port: u16, connect: Connect<'_>) {
    let race = Race::on_new_table(port, connect).await;
    for newer in [version(5, 2), version(6, 0)] {
        at_each_request(async |nth| {
            let name = unique_name();
            assert!(race.rival.write(&name, version(5, 0)).await);
            race.overtake_write(nth, &name, version(5, 1), newer).await
        })
        .await;
    }
}

/// A lock that was unused when the prune began keeps its new holder, and that holder's record.
pub async fn prune_spares_a_holder_that_arrives_meanwhile(port: u16, connect: Connect<'_>) {
    let race = Race::on_new_table(port, connect).await;
    let Race { slow, rival, .. } = &race;
    at_each_request(async |nth| {
        let name = unique_name();
        assert!(rival.write(&name, version(5, 1)).await);
        let arrive = async {
            let guard = acquire_at_once(&rival.locks.mutex(&name)).await;
            assert!(rival.write(&name, version(6, 1)).await);
            guard
        };
        let (pruned, guard) = race.interrupt(nth, slow.locks.prune(ms(0)), arrive).await;
        pruned.unwrap();
        let Some(guard) = guard else {
            assert_eq!(slow.read(&name).await, None, "the record was never prunable");
            return false;
        };
        assert!(slow.locks.mutex(&name).try_acquire().await.unwrap().is_none(), "request {nth}: two holders");
        assert_eq!(slow.read(&name).await, Some(version(6, 1)), "request {nth}: the new record was pruned");
        release(guard).await;
        true
    })
    .await;
}

/// For a lock table: both clients find no row, and insert one.
pub async fn new_lock_gets_one_holder(port: u16, connect: Connect<'_>) {
    at_each_request(async |nth| {
        let race = Race::on_new_table(port, connect).await;
        let [slow, rival] = [&race.slow, &race.rival].map(|client| client.locks.mutex("m").lease(TIMEOUT * 4));
        let (own, other) = race.interrupt(nth, slow.try_acquire(), rival.try_acquire()).await;
        let Some(other) = other else { return false };
        assert_eq!(own.unwrap().iter().chain(&other.unwrap()).count(), 1, "request {nth}: the number of holders");
        true
    })
    .await;
}

/// Runs a round for each request of a call. A round returns whether the call got as far as that request.
async fn at_each_request(round: impl AsyncFn(usize) -> bool) {
    for nth in 0..MAX_REQUESTS {
        if !with_timeout("the round ends", Box::pin(round(nth))).await {
            assert!(nth > 0, "the call sent no request");
            return;
        }
    }
    panic!("the call keeps sending requests");
}

fn unique_name() -> String {
    format!("race_{}", pilotman_testkit::unique())
}

fn version(token: u64, revision: u32) -> RecordVersion {
    RecordVersion { token, revision }
}

fn key(name: &str) -> RecordKey {
    RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Job }
}

struct Writer {
    backend: Arc<dyn Backend>,
    locks: Locks,
}

impl Writer {
    async fn connect(port: u16, table: &str, connect: Connect<'_>) -> Self {
        // A request that is held back must not end its session.
        let mut sessions = SessionOptions::default();
        sessions.heartbeat = TIMEOUT * 2;
        let backend = connect(port, table, sessions);
        let options = LockOptions::default().operation_timeout(TIMEOUT * 2);
        let locks = Locks::builder_shared(backend.clone()).options(options).build();
        // This logs in, and creates no table.
        assert!(locks.jobs().await.unwrap().is_empty());
        Self { backend, locks }
    }

    async fn write(&self, name: &str, version: RecordVersion) -> bool {
        let record = NewRecord { version, value: format!("{version:?}"), keep: None };
        self.backend.extensions().records.unwrap().write(&key(name), &record).await.unwrap()
    }

    async fn read(&self, name: &str) -> Option<RecordVersion> {
        let record = self.backend.extensions().records.unwrap().read(&key(name)).await.unwrap()?;
        assert_eq!(record.value, format!("{:?}", record.version), "the text is that of another version");
        Some(record.version)
    }
}

/// Tells the proxy to hold back one request.
struct Pause {
    /// How many requests pass first.
    skip: usize,
    has_begun: oneshot::Sender<()>,
    /// The pause lasts until the sender is dropped.
    end: mpsc::Receiver<()>,
}

/// Two clients of one table. The slow one is behind the proxy.
struct Race {
    slow: Writer,
    rival: Writer,
    pause: Arc<Mutex<Option<Pause>>>,
    _proxy: Proxy,
}

impl Race {
    async fn on_new_table(port: u16, connect: Connect<'_>) -> Self {
        let pause = Arc::new(Mutex::new(None));
        let planned = pause.clone();
        let proxy = Proxy::rewriting(port, unframed, move || {
            let planned = planned.clone();
            move |traffic, _| {
                if matches!(traffic, Traffic::Request(_)) {
                    pause_if_due(&planned);
                }
            }
        });
        let proxy = proxy.unwrap();
        let table = unique_name();
        let slow = Writer::connect(proxy.port(), &table, connect).await;
        Self { slow, rival: Writer::connect(port, &table, connect).await, pause, _proxy: proxy }
    }

    /// Runs `rival` before the `nth` request of the slow client's `call` reaches the server, if there is one.
    async fn interrupt<T, R>(
        &self,
        nth: usize,
        call: impl Future<Output = T>,
        rival: impl Future<Output = R>,
    ) -> (T, Option<R>) {
        let (has_begun, paused) = oneshot::channel();
        let (resume, end) = mpsc::channel();
        *self.pause.lock().unwrap() = Some(Pause { skip: nth, has_begun, end });
        let mut call = pin!(call);
        tokio::select! {
            result = &mut call => (result, None),
            _ = paused => {
                let other = rival.await;
                drop(resume);
                (call.await, Some(other))
            }
        }
    }

    /// Checks that `newer` wins if it arrives before the `nth` request of a write. Returns whether there was one.
    async fn overtake_write(&self, nth: usize, name: &str, late: RecordVersion, newer: RecordVersion) -> bool {
        let (is_written, rival) = self.interrupt(nth, self.slow.write(name, late), self.rival.write(name, newer)).await;
        assert_ne!(rival, Some(false), "request {nth}: the newer record was refused");
        let expected = if rival.is_some() { (false, Some(newer)) } else { (true, Some(late)) };
        assert_eq!((is_written, self.rival.read(name).await), expected, "request {nth}");
        rival.is_some()
    }
}

fn pause_if_due(planned: &Mutex<Option<Pause>>) {
    let mut planned = planned.lock().unwrap();
    if let Some(pause) = planned.take_if(|pause| pause.skip == 0) {
        drop(planned);
        // Both fail at once if the call has already returned.
        let _ = pause.has_begun.send(());
        let _ = pause.end.recv();
    } else if let Some(pause) = planned.as_mut() {
        pause.skip -= 1;
    }
}
