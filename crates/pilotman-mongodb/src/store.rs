//! Implements [`Store`] with one document for each lock: `{ _id, version, body, written }`.
//!
//! MongoDB's manual describes the [write concerns] and [linearizable reads] that the locks rely on. Writes have the
//! concern `{ w: "majority", j: true }`. A local read prepares the write that takes a free lock. All other reads are
//! linearizable, so each adds an empty entry to the oplog.
//!
//! On a standalone server, all reads are local. In place of a linearizable read of a lock, a write that matches no
//! document follows the read, and waits for the journal. Writes use `w: 1` there, because with `majority` such a server
//! answers before the write is in its journal.
//!
//! | for | reads | writes |
//! |---|---|---|
//! | one acquire and its release | at most 1 | 2 |
//! | a refused attempt | at most 2 | 0 |
//! | an hour of holding, with the default lease of 60 s | 0 | 180 |
//! | an hour of waiting | about 6 000; fewer with a longer `retry` | 0, or 180 for a write lock |
//! | `list`, or one refresh of `top` | 1 for each 500 locks, and 1 more | 0 |
//!
//! [write concerns]: https://www.mongodb.com/docs/v4.2/reference/write-concern/
//! [linearizable reads]: https://www.mongodb.com/docs/manual/reference/read-concern-linearizable/

use std::fmt;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use mongodb::bson::oid::ObjectId;
use mongodb::bson::{Bson, Document, doc};
use mongodb::error::Result as Reply;
use pilotman_core::backend::{BackendError, BoxFuture, Effect, Environment, Finding, Page, Purpose, printable};
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, TextFilter};

use crate::connection::{Connection, SETUP_TIMEOUT};
use crate::deployment::{Deployment, Kind};
use crate::options::Source;
use crate::{MongoDb, doctor, failure};

const PAGE_SIZE: i32 = 500;
const MAX_SHOWN_KEY_CHARS: usize = 200;

/// The read concern that waits for nobody.
const LOCAL: &str = "local";

pub(crate) struct Documents {
    connection: Connection,
    deployment: Deployment,
}

impl Documents {
    pub(crate) fn new(options: MongoDb) -> Self {
        Self { connection: Connection::new(options), deployment: Deployment::default() }
    }

    fn collection(&self) -> &str {
        &self.connection.options.collection
    }

    async fn kind(&self) -> Result<Kind> {
        self.deployment.kind(&self.connection).await.map_err(|error| error.with_effect(Effect::None))
    }

    /// Sends a command for this kind of server, and returns the driver's result unless another kind answered.
    async fn send(&self, kind: Kind, command: Document) -> Result<Reply<Document>> {
        let reply = self.connection.send(command).await;
        match &reply {
            Ok(reply) => self
                .deployment
                .verify(&self.connection, kind, reply)
                .await
                .map_err(|error| error.with_effect(Effect::Unknown))?,
            Err(cause) if failure::is_duplicate(cause) || failure::is_denied(cause) => {}
            Err(_) => self.deployment.forget(),
        }
        Ok(reply)
    }

    /// Runs a query, and returns its first batch.
    async fn read(&self, kind: Kind, concern: &str, mut query: Document) -> Result<Vec<Document>> {
        query.insert("readConcern", doc! { "level": concern });
        let reply =
            self.send(kind, query).await?.map_err(|cause| failure::convert(&cause, &self.connection.options))?;
        first_batch(&confirmed(reply)?)
    }

    async fn snapshot(&self, kind: Kind, concern: &str, key: &str) -> Result<Snapshot<ObjectId>> {
        // `$facet` has a result even if the document is missing, and so carries the time.
        let pipeline = vec![
            doc! { "$match": { "_id": key } },
            doc! { "$facet": { "found": [{ "$project": { "version": 1, "body": 1, "written": 1 } }] } },
            doc! { "$set": { "now": "$$NOW" } },
        ];
        let query = doc! { "aggregate": self.collection(), "pipeline": pipeline, "cursor": {} };
        let Some(result) = self.read(kind, concern, query).await?.pop() else {
            // `mongos` skips the pipeline if the database doesn't exist.
            return Ok(Snapshot {
                object: None,
                now: time(&self.connection.run(doc! { "hello": 1 }).await?, "localTime")?,
            });
        };
        let found = documents(result.get_array("found").map_err(|_| lacks("documents"))?).next();
        let object = found.map(|document| object(document).ok_or_else(|| self.not_a_lock(key))).transpose()?;
        Ok(Snapshot { object, now: time(&result, "now")? })
    }

    /// A standalone server shows a write before it is durable. A read that settles an unanswered write would then grant
    /// a hold that a crash can undo. A write that matches nothing waits until all earlier ones are in the journal.
    async fn wait_for_journal(&self, key: &str) -> Result<()> {
        let unused = ObjectId::new();
        let change = doc! { "update": { "$set": { "version": unused } } };
        let command = self.modification(Kind::Standalone, key, unused, change);
        match self.send(Kind::Standalone, command).await? {
            Ok(reply) => confirmed(reply).map(drop),
            // A user who may only read has no write to settle.
            Err(cause) if failure::is_denied(&cause) => Ok(()),
            Err(cause) => Err(failure::convert(&cause, &self.connection.options)),
        }
    }

    fn modification(&self, kind: Kind, key: &str, version: ObjectId, change: Document) -> Document {
        let mut command = doc! {
            "findAndModify": self.collection(),
            "query": { "_id": key, "version": version },
            "fields": { "_id": 0, "written": 1 },
            "writeConcern": write_concern(kind),
        };
        command.extend(change);
        command
    }

    /// Changes the document that has this key and this version. Returns `None` if there is none.
    async fn modify(&self, key: &str, version: ObjectId, change: Document) -> Result<Option<Document>> {
        let kind = self.kind().await?;
        match self.send(kind, self.modification(kind, key, version, change)).await? {
            Ok(reply) => match confirmed(reply)?.remove("value") {
                Some(Bson::Document(changed)) => Ok(Some(changed)),
                Some(Bson::Null) => Ok(None),
                _ => Err(lacks("result")),
            },
            Err(cause) if failure::is_duplicate(&cause) => Ok(None),
            Err(cause) => Err(failure::convert(&cause, &self.connection.options)),
        }
    }

    fn not_a_lock(&self, key: &str) -> Error {
        let key = printable(key, MAX_SHOWN_KEY_CHARS);
        let namespace = self.connection.options.namespace();
        Error::misconfigured(format!("the document '{key}' in {namespace} is not a lock"))
            .with_advice("use another name or collection, or remove it")
    }

    async fn set_up(&self) -> Result<()> {
        let hello = self.connection.hello().await?;
        let accepted = self.deployment.accept(&self.connection, &hello);
        self.connection.environment().within(SETUP_TIMEOUT, accepted).await.map(drop)
    }
}

impl Store for Documents {
    type Version = ObjectId;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("mongodb");
        settings.clock_resolution = Duration::from_millis(1);
        settings.has_one_clock = true;
        settings.can_delete = true;
        // After a primary hangs, the election takes 10 to 12 s, and a majority confirms writes again after 17 to 25 s.
        settings.failover = Some(Duration::from_secs(30));
        // Half of a lease lies between a renewal and the time at which work must stop, and a failover must fit into that.
        settings.default_lease = Duration::from_secs(60);
        // Each write waits for a secondary, which can be seconds behind.
        settings.default_timeout = Some(Duration::from_secs(6));
        settings.needs_runtime = self.connection.options.has_client_of_program();
        settings.max_requests = self.connection.max_requests();
        // In a set of one, a linearizable read waits for the next flush of the journal, by default for up to 100 ms.
        settings.can_peek = true;
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        Ok(format!("{}:{}", family.as_str(), name.as_str()))
    }

    fn identity(&self) -> Option<String> {
        let Source::Url { hosts, .. } = &self.connection.options.source else { return None };
        Some(format!("{} {}", hosts.join(","), self.connection.options.namespace()))
    }

    fn start(&self, environment: &Environment) {
        self.connection.start(environment);
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        (purpose == Purpose::Read).then(|| self.set_up().boxed())
    }

    async fn any_member_answers(&self) -> bool {
        self.connection.any_member_answers().await
    }

    fn advice_on_silence(&self) -> Option<&'static str> {
        self.deployment.was_replicated().then_some(failure::MAJORITY_ADVICE)
    }

    async fn get(&self, key: &str) -> Result<Snapshot<ObjectId>> {
        let kind = self.kind().await?;
        let snapshot = self.snapshot(kind, strongest_concern(kind), key).await?;
        if kind == Kind::Standalone {
            self.wait_for_journal(key).await?;
        }
        Ok(snapshot)
    }

    async fn peek(&self, key: &str) -> Result<Snapshot<ObjectId>> {
        self.snapshot(self.kind().await?, LOCAL, key).await
    }

    async fn put(&self, key: &str, put: Put<'_, ObjectId>) -> Result<PutOutcome<ObjectId>> {
        let version = ObjectId::new();
        let change = doc! {
            "update": [{ "$set": { "version": version, "body": { "$literal": put.body }, "written": "$$NOW" } }],
            "upsert": put.expected.is_none(),
            "new": true,
        };
        // No document has the new version. So an upsert for it inserts, or fails because the key is taken.
        match self.modify(key, put.expected.copied().unwrap_or(version), change).await? {
            Some(changed) => Ok(PutOutcome::Written { version, time: Some(time(&changed, "written")?) }),
            None => Ok(PutOutcome::Conflict),
        }
    }

    async fn delete(&self, key: &str, expected: &ObjectId) -> Result<bool> {
        Ok(self.modify(key, *expected, doc! { "remove": true }).await?.is_some())
    }

    async fn list(&self, cursor: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<ObjectId>> {
        let query = doc! {
            "find": self.collection(),
            "filter": { "_id": { "$gt": cursor.unwrap_or_default() } },
            "projection": { "version": 1, "body": 1, "written": 1, "now": "$$NOW" },
            "sort": { "_id": 1 },
            "limit": PAGE_SIZE,
            "batchSize": PAGE_SIZE,
            "singleBatch": true,
        };
        // The server also ends a batch at 16 MB, so only an empty one is sure to be the last.
        let mut items = Vec::new();
        let mut next = None;
        let kind = self.kind().await?;
        for document in self.read(kind, strongest_concern(kind), query).await? {
            let key = document.get_str("_id").map_err(|_| lacks("key"))?.to_owned();
            items.push((key.clone(), Snapshot { object: object(&document), now: time(&document, "now")? }));
            next = Some(key);
        }
        Ok(Page::new(items, next))
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        doctor::diagnose(&self.connection, &self.deployment).await
    }

    async fn close(&self) {
        self.connection.close();
    }
}

impl fmt::Debug for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connection.options.fmt(f)
    }
}

fn strongest_concern(kind: Kind) -> &'static str {
    match kind {
        Kind::Standalone => LOCAL,
        // With any weaker concern, a primary that has been replaced without noticing it answers from its old state.
        Kind::Replicated => "linearizable",
    }
}

/// Returns the concern with which a confirmed write survives a crash.
fn write_concern(kind: Kind) -> Document {
    match kind {
        // With `majority`, the server leaves the wait for the journal to replication, and so doesn't wait at all.
        Kind::Standalone => doc! { "w": 1, "j": true },
        Kind::Replicated => doc! { "w": "majority", "j": true },
    }
}

pub(crate) fn first_batch(reply: &Document) -> Result<Vec<Document>> {
    let batch = reply.get_document("cursor").and_then(|cursor| cursor.get_array("firstBatch"));
    Ok(documents(batch.map_err(|_| lacks("documents"))?).cloned().collect())
}

/// Returns `None` for another program's document. The protocol would take an empty body for a free lock.
fn object(document: &Document) -> Option<Object<ObjectId>> {
    let body = document.get_str("body").ok().filter(|body| !body.is_empty())?;
    Some(Object::new(body.to_owned(), document.get_object_id("version").ok()?, Some(time(document, "written").ok()?)))
}

/// The server reports a missing majority inside a successful reply.
fn confirmed(reply: Document) -> Result<Document> {
    match reply.get_document("writeConcernError") {
        Ok(error) => Err(failure::unconfirmed(error)),
        Err(_) => Ok(reply),
    }
}

pub(crate) fn documents(array: &[Bson]) -> impl Iterator<Item = &Document> {
    array.iter().filter_map(Bson::as_document)
}

fn time(document: &Document, field: &str) -> Result<SystemTime> {
    document.get_datetime(field).map(|time| time.to_system_time()).map_err(|_| lacks("time"))
}

fn lacks(what: &str) -> Error {
    Error::unavailable(format!("the answer of MongoDB has no {what}"))
}
