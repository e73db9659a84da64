//! Implements [`Store`] with one object for each lock. It has no delete, because `object_store` has no conditional one.
//!
//! The locks rely on S3's [conditional writes]. An [upstream issue] asks for the delete that `object_store` 0.14.2
//! lacks.
//!
//! [conditional writes]: https://docs.aws.amazon.com/AmazonS3/latest/userguide/conditional-writes.html
//! [upstream issue]: https://github.com/apache/arrow-rs-object-store/issues/298

use std::fmt;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, PutMode, PutOptions, UpdateVersion};
use pilotman_core::backend::{BackendError, BoxFuture, Effect, Environment, Finding, Page, Purpose, within};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, TextFilter};
use tokio::sync::OnceCell;

use crate::S3;
use crate::client::{self, Reply};
use crate::clock::{self, StoreClock};
use crate::failure::{failure, is_absent, is_conflict, on_live_connection, single_failure};
use crate::names::{self, Root};
use crate::options::Place;
use crate::probe::{self, Probe, Reading};
use crate::versioning::VersionedCeph;

/// The time limit for getting credentials and connecting, and that for probing.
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
    bucket: OnceCell<AmazonS3>,
    environment: OnceLock<Environment>,
    first_reading: OnceLock<Option<Reading>>,
    /// Set once the store has passed the probe.
    probed: OnceCell<()>,
    store_clock: StoreClock,
    versioned_ceph: VersionedCeph,
}

impl Objects {
    pub(crate) fn new(options: S3) -> Result<Self> {
        let settings = match &options.place {
            Place::Bucket(bucket) => client::settings(bucket, &options)?,
            Place::Own(_) if options.endpoint.is_some() || options.region.is_some() || options.access_key.is_some() => {
                return Err(Error::misconfigured("an endpoint, a region or a key has no effect on your own store"));
            }
            Place::Own(_) => AmazonS3Builder::new(),
        };
        Ok(Self {
            root: Root::new(&options.prefix)?,
            options,
            settings,
            bucket: OnceCell::new(),
            environment: OnceLock::new(),
            first_reading: OnceLock::new(),
            probed: OnceCell::new(),
            store_clock: StoreClock::default(),
            versioned_ceph: VersionedCeph::default(),
        })
    }

    async fn store(&self) -> Result<&dyn ObjectStore> {
        if let Place::Own(store) = &self.options.place {
            return Ok(&**store);
        }
        let has_key = self.options.access_key.is_some();
        let build = || async { client::build(&self.settings, has_key, self.versioned_ceph.clone()) };
        let bucket = self.bucket.get_or_try_init(build).await?;
        Ok(bucket)
    }

    fn environment(&self) -> &Environment {
        self.environment.get().expect("the protocol starts a store before it uses it")
    }

    async fn probe(&self) -> Result<Probe<'_>> {
        let path = self.root.file("probe");
        let identity = self.identity().unwrap_or_default();
        Ok(Probe { store: self.store().await?, path, environment: self.environment(), identity })
    }

    async fn set_up<T>(&self, step: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let outcome = within(&self.environment().clock, SETUP_TIMEOUT, step).await;
        outcome.unwrap_or_else(|| Err(Error::unavailable(format!("the store gave no answer within {SETUP_TIMEOUT:?}"))))
    }

    async fn read(&self, path: &Path) -> Result<Snapshot<UpdateVersion>> {
        let store = self.store().await?;
        let (object, date) = fetch(store, path).await?;
        let now = match date {
            Some(date) => date,
            None => self.store_clock.now(store, &self.root.file("clock"), &self.environment().clock).await?,
        };
        Ok(Snapshot { object, now })
    }

    /// Lists up to 1000 objects. A user's own store has neither cursors nor an order, so it lists all.
    async fn objects(
        &self,
        store: &dyn ObjectStore,
        page_token: Option<String>,
    ) -> object_store::Result<Page<ObjectMeta>> {
        let Some(bucket) = self.bucket.get() else {
            return Ok(Page::new(store.list(Some(self.root.path())).try_collect().await?, None));
        };
        let options = PaginatedListOptions { page_token, ..PaginatedListOptions::default() };
        let page = bucket.list_paginated(Some(&format!("{}/", self.root.path())), options).await?;
        Ok(Page::new(page.result.objects, page.page_token.filter(|token| !token.is_empty())))
    }

    /// Gets the credentials and a connection, which can take longer than a request may.
    async fn set_up_reads(&self) -> Result<()> {
        let reading = self.set_up(self.probe().await?.read()).await?;
        self.first_reading.get_or_init(|| reading);
        Ok(())
    }

    fn setup_for_writes(&self) -> Option<BoxFuture<'_, Result<()>>> {
        if self.probed.initialized() {
            return None;
        }
        let check =
            || async { self.probe().await?.check_conditions(self.first_reading.get().cloned().flatten()).await };
        Some(Box::pin(async move { self.set_up(self.probed.get_or_try_init(check)).await.copied() }))
    }
}

/// Reads an object. Also returns the store's time, if the response shows it.
pub(crate) async fn fetch(
    store: &dyn ObjectStore,
    path: &Path,
) -> Result<(Option<Object<UpdateVersion>>, Option<SystemTime>)> {
    let reply = Reply::default();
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
    Ok((object, reply.date()))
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

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("s3");
        // Each request costs money.
        settings.poll = Some((Duration::from_millis(250), Duration::from_secs(1)));
        settings.turn = Duration::from_millis(400);
        settings.physical_names = true;
        settings.unverified = Some("Tested on MinIO, but not on Amazon's S3.");
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        self.root.key(name, family)
    }

    fn identity(&self) -> Option<String> {
        let Place::Bucket(bucket) = &self.options.place else { return None };
        let endpoint = client::endpoint(&self.settings).ok()?.map(String::from).unwrap_or_default();
        Some(format!("{endpoint} {bucket}/{}", self.root.path()))
    }

    fn start(&self, environment: &Environment) {
        self.environment.get_or_init(|| environment.clone());
        for warning in &self.warnings() {
            logs::warn!(lock.backend = "s3", "{}", warning.what);
        }
    }

    fn warnings(&self) -> Vec<Finding> {
        client::ignored_profile(&self.options).into_iter().collect()
    }

    fn check_exclusion(&self) -> Result<()> {
        self.versioned_ceph.check()
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        match purpose {
            Purpose::Read => Some(Box::pin(self.set_up_reads())),
            Purpose::Hold => self.setup_for_writes(),
        }
    }

    async fn get(&self, key: &str) -> Result<Snapshot<UpdateVersion>> {
        self.read(&names::path(key)?).await
    }

    async fn put(&self, key: &str, put: Put<'_, UpdateVersion>) -> Result<PutOutcome<UpdateVersion>> {
        // A backend that wraps this one may not pass on the call for the setup.
        if let Some(probe) = self.setup_for_writes() {
            probe.await.map_err(|error| error.with_effect(Effect::None))?;
        }
        let store = self.store().await?;
        let path = names::path(key)?;
        let reply = Reply::default();
        match store.put_opts(&path, put.body.to_owned().into(), put_options(put.expected.cloned(), &reply)).await {
            Ok(written) => Ok(PutOutcome::Written { version: written.into(), time: reply.date() }),
            Err(cause) if is_conflict(&cause, &reply) => Ok(PutOutcome::Conflict),
            Err(cause) => Err(single_failure(cause, &reply)),
        }
    }

    async fn list(&self, cursor: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<UpdateVersion>> {
        let store = self.store().await?;
        let page = on_live_connection(|| self.objects(store, cursor.clone())).await;
        let Page { items: mut objects, next, .. } = page.map_err(|cause| failure(cause, &Reply::default()))?;
        objects.retain(|object| self.root.is_lock(&object.location) && may_be_lock(object));
        let read = |object: ObjectMeta| async move {
            self.read(&object.location).await.map(|snapshot| (object.location.to_string(), snapshot))
        };
        Ok(Page::new(stream::iter(objects).map(read).buffered(CONCURRENT_READS).try_collect().await?, next))
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        let store = self.store().await?;
        let path = self.root.file("missing");
        let missing_object = probe::check_missing_object(store, &path).await?;
        // Only the read of an object shows versioning, and a new bucket has none until the probe writes one. The
        // protocol's checks report a probe that fails.
        if let Some(probe) = self.setup_for_writes()
            && let Err(error) = probe.await
        {
            logs::debug!(%error, "can't tell whether the bucket has versioning");
        }
        Ok(missing_object.into_iter().chain(self.warnings()).chain(self.versioned_ceph.problem()).collect())
    }
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}
