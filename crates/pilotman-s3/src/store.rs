//! Implements [`Store`] with one object for each lock. It has no delete, because `object_store` has no conditional one.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, PutMode, PutOptions, UpdateVersion};
use pilotman_core::backend::{Environment, Finding, within};
use pilotman_core::clock::{Clock, SystemClock};
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, Object, Put, PutOutcome, Snapshot, Store};
use tokio::sync::OnceCell;

use crate::client::{self, Reply};
use crate::clock::{self, StoreClock};
use crate::failure::{failure, is_absent, is_conflict, on_live_connection, single_failure};
use crate::names::{self, Root};
use crate::options::Place;
use crate::{S3, probe};

/// The time limit for getting credentials, connecting and probing.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);
/// No larger object is a lock.
const MAX_BYTES: u64 = 1 << 20;
/// How many objects a listing reads at once.
const CONCURRENT_READS: usize = 32;

pub(crate) struct Objects {
    options: S3,
    /// Unused with a user's own store.
    settings: AmazonS3Builder,
    root: Root,
    store: OnceCell<Arc<dyn ObjectStore>>,
    clock: OnceLock<Arc<dyn Clock>>,
    store_clock: StoreClock,
}

impl Objects {
    pub(crate) fn new(options: S3) -> Result<Self> {
        let (settings, store) = match &options.place {
            Place::Bucket(bucket) => (client::settings(bucket, &options)?, None),
            Place::Own(_) if options.endpoint.is_some() || options.region.is_some() || options.access_key.is_some() => {
                return Err(Error::misconfigured("an endpoint, a region or a key has no effect on your own store"));
            }
            Place::Own(store) => (AmazonS3Builder::new(), Some(store.clone())),
        };
        let (root, store) = (Root::new(&options.prefix)?, OnceCell::new_with(store));
        Ok(Self { options, settings, root, store, clock: OnceLock::new(), store_clock: StoreClock::default() })
    }

    async fn store(&self) -> Result<&dyn ObjectStore> {
        let build = || async { client::build(&self.settings, self.options.access_key.is_some()) };
        Ok(&**self.store.get_or_try_init(build).await?)
    }

    fn clock(&self) -> &Arc<dyn Clock> {
        self.clock.get_or_init(|| Arc::new(SystemClock::new()))
    }

    async fn read(&self, path: &Path) -> Result<Snapshot<UpdateVersion>> {
        let (store, reply) = (self.store().await?, Reply::default());
        let options = GetOptions { extensions: reply.extensions(), ..GetOptions::default() };
        let object = match on_live_connection(|| store.get_opts(path, options.clone())).await {
            Ok(found) if !may_be_lock(&found.meta) => {
                return Err(Error::misconfigured(format!("'{path}' holds something that is not a lock"))
                    .with_advice("use another name or prefix, or remove it"));
            }
            Ok(found) => {
                let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
                let written = clock::written(&found.meta);
                let body = found.bytes().await.map_err(|cause| single_failure(cause, &reply))?;
                Some(Object::new(String::from_utf8_lossy(&body).into_owned(), version, written))
            }
            Err(cause) if is_absent(&cause, &reply) => None,
            Err(cause) => return Err(failure(cause, &reply)),
        };
        let now = match reply.date() {
            Some(date) => date,
            None => self.store_clock.now(store, &self.root.file("clock"), self.clock()).await?,
        };
        Ok(Snapshot { object, now })
    }
}

/// The protocol would take an empty object for a free lock, and overwrite it.
fn may_be_lock(object: &ObjectMeta) -> bool {
    (1..=MAX_BYTES).contains(&object.size)
}

/// Returns the options for a write that expects this version, or no object.
pub(crate) fn put_options(expected: Option<UpdateVersion>, reply: &Reply) -> PutOptions {
    let mode = expected.map_or(PutMode::Create, PutMode::Update);
    PutOptions { mode, extensions: reply.extensions(), ..PutOptions::default() }
}

impl Store for Objects {
    type Version = UpdateVersion;

    const KIND: &'static str = "s3";
    // Each request costs money.
    const POLL: Option<(Duration, Duration)> = Some((Duration::from_millis(250), Duration::from_secs(1)));
    const TURN: Duration = Duration::from_millis(400);
    const PHYSICAL_NAMES: bool = true;
    const UNVERIFIED: Option<&'static str> = Some("Tested on MinIO, but not on Amazon's S3.");

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        self.root.key(name, family)
    }

    fn identity(&self) -> Option<String> {
        let Place::Bucket(bucket) = &self.options.place else { return None };
        let endpoint = client::endpoint(&self.settings).ok()?.map(String::from).unwrap_or_default();
        Some(format!("{endpoint} {bucket}/{}", self.root.path()))
    }

    fn start(&self, environment: &Environment) {
        self.clock.get_or_init(|| environment.clock.clone());
    }

    async fn ready(&self) -> Result<()> {
        let (store, path) = (self.store().await?, self.root.file("probe"));
        let outcome = within(self.clock(), SETUP_TIMEOUT, probe::check_conditions(store, &path)).await;
        outcome.unwrap_or_else(|| Err(Error::unavailable(format!("the store gave no answer within {SETUP_TIMEOUT:?}"))))
    }

    async fn get(&self, key: &str) -> Result<Snapshot<UpdateVersion>> {
        self.read(&names::path(key)?).await
    }

    async fn put(&self, key: &str, put: Put<'_, UpdateVersion>) -> Result<PutOutcome<UpdateVersion>> {
        let (store, path, reply) = (self.store().await?, names::path(key)?, Reply::default());
        match store.put_opts(&path, put.body.to_owned().into(), put_options(put.expected.cloned(), &reply)).await {
            Ok(written) => Ok(PutOutcome::Written { version: written.into(), time: reply.date() }),
            Err(cause) if is_conflict(&cause, &reply) => Ok(PutOutcome::Conflict),
            Err(cause) => Err(single_failure(cause, &reply)),
        }
    }

    async fn list(&self) -> Result<Vec<(String, Snapshot<UpdateVersion>)>> {
        let store = self.store().await?;
        let objects = on_live_connection(|| store.list(Some(self.root.path())).try_collect::<Vec<_>>()).await;
        let mut objects = objects.map_err(|cause| failure(cause, &Reply::default()))?;
        objects.retain(|object| self.root.is_lock(&object.location) && may_be_lock(object));
        let read = |object: ObjectMeta| async move {
            self.read(&object.location).await.map(|snapshot| (object.location.to_string(), snapshot))
        };
        stream::iter(objects).map(read).buffered(CONCURRENT_READS).try_collect().await
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        let (store, path) = (self.store().await?, self.root.file("missing"));
        Ok(Vec::from_iter(probe::check_missing_object(store, &path).await?))
    }
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}
