//! Tests of the tracing events.

use std::fmt::Debug;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use crate::common::{Scripted, poll_once};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Locks, Primitive};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// Records the message of each event, followed by its token if it has one.
#[derive(Clone, Default)]
struct Events {
    messages: Arc<Mutex<Vec<String>>>,
    max_level: Option<LevelFilter>,
}

impl Events {
    fn new() -> Self {
        // Register a second, idle subscriber. If only one is registered, and a thread without a subscriber is the first
        // to log an event, `tracing` disables that event for all threads.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(Self { max_level: Some(LevelFilter::OFF), ..Self::default() }));
        Self::default()
    }

    fn messages(&self) -> Vec<String> {
        self.messages.lock().unwrap().clone()
    }
}

#[derive(Default)]
struct EventFields {
    message: String,
    token: Option<u64>,
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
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
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let token = fields.token.map(|token| format!(" {token}")).unwrap_or_default();
        self.messages.lock().unwrap().push(fields.message + &token);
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
