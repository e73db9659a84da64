//! The crate `pilotman-store`.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, SystemTime};

use compat_support::{implements, typed};
use pilotman_core::backend::{Backend, Environment, Finding, RecordStore};
use pilotman_core::{Name, Result};
use pilotman_store::{Family, ForeignHold, Object, Put, PutOutcome, ShownHold, Snapshot, Store, StoreBackend};

implements!(Family: Copy + Debug + Eq + Hash);
implements!(ForeignHold: Clone + Debug + Eq);
implements!(Object<u8>: Clone + Debug);
implements!(Put<'static, u8>: Debug);
implements!(PutOutcome<u8>: Clone + Debug);
implements!(ShownHold<'static>: Copy + Debug);
implements!(Snapshot<u8>: Clone + Debug);

const _: &str = Family::Mutex.as_str();

pub fn backend<S: Store>(store: S) -> impl Backend + RecordStore {
    let _: fn(&StoreBackend<S>) -> &S = StoreBackend::store;
    StoreBackend::new(store)
}

pub fn read<V>(
    Snapshot { object, now }: Snapshot<V>,
    this: Object<V>,
    ForeignHold { owner, lease, renewal }: ForeignHold,
) {
    typed::<(Option<Object<V>>, SystemTime)>((object, now));
    typed::<(String, V, Option<SystemTime>, Option<ForeignHold>)>((
        this.body,
        this.version,
        this.written,
        this.foreign,
    ));
    typed::<(String, Duration, String)>((owner, lease, renewal));
    let _: fn(String, V, Option<SystemTime>) -> Object<V> = Object::new;
}

pub fn write<'a, V>(family: Family, put: Put<'a, V>, hold: ShownHold<'a>, outcome: PutOutcome<V>) {
    let (Family::Mutex | Family::RwLock | Family::Semaphore) = family;
    typed::<(&'a str, Option<&'a V>, Option<ShownHold<'a>>, bool)>((
        put.body,
        put.expected,
        put.holder,
        put.keeps_foreign,
    ));
    typed::<(&'a str, &'a str, Duration, bool)>((hold.owner, hold.id, hold.lease, hold.renews));
    match outcome {
        PutOutcome::Written { version, time } => typed::<(V, Option<SystemTime>)>((version, time)),
        PutOutcome::Conflict => {}
    }
}

/// Implements and uses every item of the trait.
#[derive(Debug)]
pub struct Forwarding<S>(pub S);

impl<S: Store> Store for Forwarding<S> {
    type Version = S::Version;

    const KIND: &'static str = S::KIND;
    const CLOCK_RESOLUTION: Duration = S::CLOCK_RESOLUTION;
    const POLL: Option<(Duration, Duration)> = S::POLL;
    const TURN: Duration = S::TURN;
    const DEFAULT_LEASE: Duration = S::DEFAULT_LEASE;
    const DELETES: bool = S::DELETES;
    const PHYSICAL_NAMES: bool = S::PHYSICAL_NAMES;
    const NEEDS_RUNTIME: bool = S::NEEDS_RUNTIME;
    const UNVERIFIED: Option<&'static str> = S::UNVERIFIED;

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        self.0.key(name, family)
    }

    async fn get(&self, key: &str) -> Result<Snapshot<S::Version>> {
        self.0.get(key).await
    }

    async fn put(&self, key: &str, put: Put<'_, S::Version>) -> Result<PutOutcome<S::Version>> {
        self.0.put(key, put).await
    }

    async fn list(&self) -> Result<Vec<(String, Snapshot<S::Version>)>> {
        self.0.list().await
    }

    async fn changed(&self, key: &str, seen: &S::Version) -> Result<Option<Object<S::Version>>> {
        self.0.changed(key, seen).await
    }

    async fn delete(&self, key: &str, expected: &S::Version) -> Result<bool> {
        self.0.delete(key, expected).await
    }

    fn max_requests(&self) -> usize {
        self.0.max_requests()
    }

    fn identity(&self) -> Option<String> {
        self.0.identity()
    }

    fn start(&self, environment: &Environment) {
        self.0.start(environment);
    }

    async fn ready(&self) -> Result<()> {
        self.0.ready().await
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        self.0.diagnose().await
    }

    async fn close(&self) {
        self.0.close().await;
    }
}
