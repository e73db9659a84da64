//! Tests of the tracing events.

use std::fmt::Debug;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use crate::common::{Scripted, poll_once};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::unstable::logs;
use pilotman_core::{Locks, Primitive};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// Records the message of each event, followed by its token if it has one.
#[derive(Clone, Default)]
pub(crate) struct Events {
    messages: Arc<Mutex<Vec<String>>>,
    errors: Arc<Mutex<Vec<String>>>,
    max_level: Option<LevelFilter>,
}

impl Events {
    pub(crate) fn new() -> Self {
        // Register a second, idle subscriber. If only one is registered, and a thread without a subscriber is the first
        // to log an event, `tracing` disables that event for all threads.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(Self { max_level: Some(LevelFilter::OFF), ..Self::default() }));
        Self::default()
    }

    /// Leaves out the events below the level `INFO`.
    pub(crate) fn without_debug(self) -> Self {
        Self { max_level: Some(LevelFilter::INFO), ..self }
    }

    pub(crate) fn messages(&self) -> Vec<String> {
        self.messages.lock().unwrap().clone()
    }

    /// Returns the field `error` of each event that has one.
    pub(crate) fn errors(&self) -> Vec<String> {
        self.errors.lock().unwrap().clone()
    }
}

#[derive(Default)]
struct EventFields {
    message: String,
    token: Option<u64>,
    error: Option<String>,
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            "error" => self.error = Some(format!("{value:?}")),
            _ => {}
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "lock.token" {
            self.token = Some(value);
        }
    }
}

impl Subscriber for Events {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.max_level
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        if self.max_level.is_some_and(|most| *event.metadata().level() > most) {
            return;
        }
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let token = fields.token.map(|token| format!(" {token}")).unwrap_or_default();
        self.messages.lock().unwrap().push(fields.message + &token);
        self.errors.lock().unwrap().extend(fields.error);
    }
}

#[test]
fn each_holder_is_logged_with_its_own_token() {
    let events = Events::new();
    let (first, second) = tracing::subscriber::with_default(events.clone(), || {
        let locks = Locks::memory();
        let mutex = locks.mutex("a");
        let guard = pollster::block_on(mutex.acquire()).unwrap();
        let mut next = Box::pin(mutex.acquire());
        assert!(poll_once(next.as_mut()).is_pending());
        let first = guard.token().unwrap();
        drop(guard);
        let next = pollster::block_on(next).unwrap();
        (first, next.token().unwrap())
    });
    assert!(second > first);
    let expected = [
        format!("acquired {first}"),
        "waiting".into(),
        "released".into(),
        format!("acquired {second}"),
        "released".into(),
    ];
    assert_eq!(events.messages(), expected);
}

#[test]
fn only_a_contended_acquire_logs_waiting() {
    let other_client = Locks::new(MemoryBackend::shared("logged"));
    let _other_guard = pollster::block_on(other_client.mutex("taken").acquire()).unwrap();
    let events = Events::new();
    tracing::subscriber::with_default(events.clone(), || {
        // Run everything on this thread, because the subscriber is thread-local.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let locks = Locks::builder(Scripted::remote_shared("logged").0).runtime(runtime.handle().clone()).build();
        runtime.block_on(async {
            let free = locks.mutex("free").acquire().await.unwrap();
            let token = free.token().unwrap();
            assert_eq!(events.messages(), [format!("acquired {token}")]);
            assert!(locks.mutex("taken").try_acquire_for(Duration::from_secs(1)).await.unwrap().is_none());
            assert_eq!(events.messages()[1..], ["waiting"]);
        });
    });
}

#[tokio::test]
async fn second_reader_does_not_log_waiting() {
    let events = Events::new();
    let _subscriber = tracing::subscriber::set_default(events.clone());
    let lock = Locks::builder(Scripted::remote().0).runtime(tokio::runtime::Handle::current()).build().rw_lock("a");
    let _readers = (lock.read().await.unwrap(), lock.read().await.unwrap());
    assert_eq!(events.messages(), ["acquired 1", "acquired 2"]);
}

#[tokio::test]
async fn a_wait_is_logged_once_when_it_moves_to_the_backend() {
    let (events, other_client) = (Events::new(), Locks::new(MemoryBackend::shared("logged once")));
    let locks = Locks::builder(Scripted::polling("logged once")).runtime(tokio::runtime::Handle::current()).build();
    let mutex = locks.mutex("a");
    let _guard = mutex.acquire().await.unwrap();
    let _subscriber = tracing::subscriber::set_default(events.clone());
    let mut wait = Box::pin(mutex.try_acquire_for(Duration::from_millis(200)));
    assert!(poll_once(wait.as_mut()).is_pending());
    other_client.force_release("a", Primitive::Mutex).await.unwrap();
    let _other_guard = other_client.mutex("a").try_acquire().await.unwrap().unwrap();
    tokio::task::yield_now().await;
    assert!(wait.await.unwrap().is_none());
    assert_eq!(events.messages(), ["waiting", "lost", "acquired 2"]);
}

#[test]
fn a_hold_that_no_caller_received_is_not_logged_as_released() {
    let (events, mutex) = (Events::new(), Locks::memory().mutex("a"));
    let guard = pollster::block_on(mutex.acquire()).unwrap();
    let _subscriber = tracing::subscriber::set_default(events.clone());
    let mut next = Box::pin(mutex.acquire());
    assert!(poll_once(next.as_mut()).is_pending());
    drop((guard, next));
    assert_eq!(events.messages(), ["waiting", "released"]);
}

#[tokio::test]
async fn a_grant_that_expired_on_its_way_is_not_logged_as_a_loss() {
    let (events, (backend, script)) = (Events::new(), Scripted::remote());
    let _subscriber = tracing::subscriber::set_default(events.clone());
    let locks = Locks::builder(backend).runtime(tokio::runtime::Handle::current()).build();
    script.shorten_grants(Duration::from_millis(1));
    locks.mutex("a").lease(Duration::from_secs(30)).acquire().await.unwrap_err();
    assert_eq!(events.messages(), [""; 0]);
}

impl Wake for Events {
    fn wake(self: Arc<Self>) {
        self.messages.lock().unwrap().push("woken".into());
    }
}

#[tokio::test]
async fn holder_is_woken_before_its_loss_is_logged() {
    let (events, locks) = (Events::new(), Locks::memory());
    let guard = locks.mutex("a").acquire().await.unwrap();
    let (mut lost, waker) = (Box::pin(guard.lost()), Waker::from(Arc::new(events.clone())));
    assert!(lost.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    let _subscriber = tracing::subscriber::set_default(events.clone());
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    assert_eq!(events.messages(), ["woken", "lost"]);
}

/// The thread that writes such lines ends after each of them.
#[test]
fn each_of_several_losses_at_different_times_is_logged() {
    let (sender, written) = std::sync::mpsc::channel();
    for loss in 0..3 {
        let sender = sender.clone();
        std::thread::spawn(move || {
            logs::mark_library_thread();
            logs::write_later(move || sender.send(loss).unwrap());
        });
        assert_eq!(written.recv_timeout(Duration::from_secs(30)), Ok(loss));
        std::thread::sleep(Duration::from_millis(100));
    }
}
