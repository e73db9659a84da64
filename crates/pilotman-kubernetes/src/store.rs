//! Implements [`Store`] on the Leases of one namespace.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryFutureExt};
use http::Method;
use k8s_openapi::jiff::Timestamp;
use kube::core::WatchEvent;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use pilotman_core::backend::{BoxFuture, Budget, Environment, Finding, Page, Purpose};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, TextFilter};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::api::{self, Api, failure};
use crate::lease::{self, Lease};
use crate::pool::CurrentPool;
use crate::{Kubernetes, config, doctor, names};

/// When the server ends a watch. Load balancers drop idle connections silently after a minute or more.
const WATCH_SECONDS: u32 = 50;
/// The status of a watch or a page from a version that the server has forgotten.
const GONE: u16 = 410;
const PAGE_SIZE: usize = 500;

pub(crate) struct Leases {
    options: Kubernetes,
    api: OnceCell<Api>,
}

impl Leases {
    pub(crate) fn new(options: Kubernetes) -> Self {
        Self { options, api: OnceCell::new() }
    }

    async fn api(&self) -> Result<&Api> {
        self.api.get_or_try_init(|| self.connect()).await
    }

    async fn connect(&self) -> Result<Api> {
        let pool = CurrentPool::open(self.options.clone()).await?;
        let namespace = self.namespace(pool.get().await?.client.default_namespace()).to_owned();
        names::check_namespace(&namespace)?;
        Ok(Api { pool, namespace })
    }

    fn namespace<'a>(&'a self, default: &'a str) -> &'a str {
        self.options.namespace.as_deref().unwrap_or(default.trim())
    }

    async fn set_up(&self) -> Result<()> {
        self.api().await.map(drop)
    }
}

impl Store for Leases {
    type Version = Lease;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("kubernetes");
        settings.poll = None;
        settings.default_lease = Duration::from_secs(15);
        // A busy etcd or an admission webhook can delay a write for seconds.
        settings.default_timeout = Some(Duration::from_secs(5));
        settings.can_delete = true;
        settings.physical_names = true;
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        names::lease_name(name, family)
    }

    fn identity(&self) -> Option<String> {
        // The URL doesn't name the cluster, so this has to read the configuration.
        let config = self.options.client.is_none().then(|| config::read(&self.options))?.ok()?.config;
        let server = &config.cluster_url;
        let host = server.host()?;
        let port = server.port_u16().unwrap_or(443);
        Some(format!("{host}:{port}{} {}", server.path(), self.namespace(&config.default_namespace)))
    }

    fn start(&self, _: &Environment) {
        for warning in &self.warnings() {
            logs::warn!(lock.backend = "kubernetes", "{}", warning.what);
        }
    }

    fn warnings(&self) -> Vec<Finding> {
        Vec::from_iter(config::ignored_file(&self.options))
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        (purpose == Purpose::Read).then(|| self.set_up().boxed())
    }

    async fn get(&self, key: &str) -> Result<Snapshot<Lease>> {
        let api = self.api().await?;
        let answer = api.send(Method::GET, format!("{}/{key}", api.leases()), None).await?;
        let now = answer.now();
        let object = if answer.is_absent() { None } else { Some(Lease::new(answer.into_body()?)?.into_object()?) };
        Ok(Snapshot { object, now: now? })
    }

    async fn put(&self, key: &str, put: Put<'_, Lease>) -> Result<PutOutcome<Lease>> {
        let api = self.api().await?;
        let (method, path) = match put.expected {
            Some(_) => (Method::PUT, format!("{}/{key}?fieldManager=pilotman", api.leases())),
            None => (Method::POST, format!("{}?fieldManager=pilotman", api.leases())),
        };
        let answer = api.send(method, path, Some(lease::for_put(key, &put, Timestamp::now()))).await?;
        if answer.is_conflict() || answer.is_absent() {
            return Ok(PutOutcome::Conflict);
        }
        Ok(PutOutcome::Written { time: answer.date, version: Lease::new(answer.into_body()?)? })
    }

    async fn list(&self, cursor: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<Lease>> {
        let api = self.api().await?;
        let cursor = cursor.unwrap_or_default();
        let path =
            format!("{}?limit={PAGE_SIZE}&continue={}", api.leases(), utf8_percent_encode(&cursor, NON_ALPHANUMERIC));
        let answer = api.send(Method::GET, path, None).await?;
        let next = answer.cursor();
        // A cursor expires after some minutes. The server then offers one that goes on in its current state.
        if answer.status == GONE && next.as_ref().is_some_and(|next| *next != cursor) {
            return Ok(Page::new(Vec::new(), next));
        }
        let now = answer.now();
        let list = answer.into_body()?;
        let now = now?;
        let items = list["items"].as_array().ok_or_else(|| Error::unavailable("the API server's answer is no list"))?;
        // Leases that pilotman has never used, or can't use, belong to other programs.
        let leases = items.iter().flat_map(|item| Lease::new(item.clone())).filter(|lease| lease.record().is_some());
        let entry = |object: Object<Lease>| {
            (object.version.metadata("name").to_owned(), Snapshot { object: Some(object), now })
        };
        Ok(Page::new(leases.flat_map(Lease::into_object).map(entry).collect(), next))
    }

    async fn changed(&self, key: &str, seen: &Lease) -> Result<Option<Object<Lease>>> {
        let api = self.api().await?;
        let seen = seen.metadata("resourceVersion");
        let query = format!("watch=true&timeoutSeconds={WATCH_SECONDS}&fieldSelector=metadata.name%3D{key}");
        // If the server has forgotten `seen`, start from its current state, which `0` selects.
        for version in [seen, "0"] {
            let path = format!("{}?{query}&resourceVersion={version}", api.leases());
            let pool = api.pool.get().await?;
            let events = pool.client.request_events::<Value>(api::request(Method::GET, path, None)?);
            // The server confirms a watch at once, so a lost request need not cost half a lease.
            let mut events = pin!(Budget::current().request(pool.detect_silence(events).map_err(failure)).await?);
            loop {
                match events.next().await.transpose().map_err(failure)? {
                    Some(WatchEvent::Added(lease) | WatchEvent::Modified(lease)) => {
                        if lease["metadata"]["resourceVersion"] != seen {
                            return Lease::new(lease)?.into_object().map(Some);
                        }
                    }
                    Some(WatchEvent::Error(status)) if status.code == GONE => break,
                    _ => return Ok(None),
                }
            }
        }
        Ok(None)
    }

    async fn delete(&self, key: &str, expected: &Lease) -> Result<bool> {
        let api = self.api().await?;
        let [uid, version] = ["uid", "resourceVersion"].map(|field| expected.metadata(field));
        let options = json!({ "preconditions": { "uid": uid, "resourceVersion": version } });
        let answer = api.send(Method::DELETE, format!("{}/{key}", api.leases()), Some(options)).await?;
        if answer.is_conflict() || answer.is_absent() {
            return Ok(false);
        }
        answer.into_body().map(|_| true)
    }

    async fn reason_to_skip(&self, key: &str) -> Result<Option<String>> {
        doctor::reason_to_skip(self.api().await?, key).await
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        Ok([doctor::diagnose(self.api().await?).await?, self.warnings()].concat())
    }
}

impl fmt::Debug for Leases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}
