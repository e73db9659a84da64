//! Implements [`Store`] with one document for each lock: `{ _id, version, body, written }`.

use std::fmt;
use std::time::{Duration, SystemTime};

use mongodb::bson::oid::ObjectId;
use mongodb::bson::{Bson, Document, doc};
use pilotman_core::backend::{Environment, Finding, Page, printable};
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, Object, Put, PutOutcome, Snapshot, Store};

use crate::connection::Connection;
use crate::options::Source;
use crate::{MongoDb, doctor, failure};

const PAGE_SIZE: i32 = 500;
const MAX_SHOWN_KEY_CHARS: usize = 200;

pub(crate) struct Documents(Connection);

impl Documents {
    pub(crate) fn new(options: MongoDb) -> Self {
        Self(Connection::new(options))
    }

    fn collection(&self) -> &str {
        &self.0.options.collection
    }

    /// Runs a query, and returns its first batch.
    async fn read(&self, mut query: Document) -> Result<Vec<Document>> {
        // With any weaker concern, a primary that has been replaced without noticing it answers from its old state.
        query.insert("readConcern", doc! { "level": "linearizable" });
        let reply = confirmed(self.0.run(query).await?)?;
        let batch = reply.get_document("cursor").and_then(|cursor| cursor.get_array("firstBatch"));
        Ok(documents(batch.map_err(|_| lacks("documents"))?).cloned().collect())
    }

    /// Changes the document that has this key and this version. Returns `None` if there is none.
    async fn modify(&self, key: &str, version: ObjectId, change: Document) -> Result<Option<Document>> {
        let mut command = doc! {
            "findAndModify": self.collection(),
            "query": { "_id": key, "version": version },
            "fields": { "_id": 0, "written": 1 },
            "writeConcern": { "w": "majority", "j": true },
        };
        command.extend(change);
        match self.0.send(command).await {
            Ok(reply) => match confirmed(reply)?.remove("value") {
                Some(Bson::Document(changed)) => Ok(Some(changed)),
                Some(Bson::Null) => Ok(None),
                _ => Err(lacks("result")),
            },
            Err(cause) if failure::is_duplicate(&cause) => Ok(None),
            Err(cause) => Err(failure::convert(&cause, &self.0.options)),
        }
    }

    fn not_a_lock(&self, key: &str) -> Error {
        let (key, namespace) = (printable(key, MAX_SHOWN_KEY_CHARS), self.0.options.namespace());
        Error::misconfigured(format!("the document '{key}' in {namespace} is not a lock"))
            .with_advice("use another name or collection, or remove it")
    }
}

impl Store for Documents {
    type Version = ObjectId;

    const KIND: &'static str = "mongodb";
    const CLOCK_RESOLUTION: Duration = Duration::from_millis(1);
    const HAS_ONE_CLOCK: bool = true;
    const DELETES: bool = true;

    fn needs_runtime(&self) -> bool {
        self.0.options.has_client_of_program()
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        Ok(format!("{}:{}", family.as_str(), name.as_str()))
    }

    fn identity(&self) -> Option<String> {
        let Source::Url { hosts, .. } = &self.0.options.source else { return None };
        Some(format!("{} {}", hosts.join(","), self.0.options.namespace()))
    }

    fn max_requests(&self) -> usize {
        self.0.max_requests()
    }

    fn start(&self, environment: &Environment) {
        self.0.start(environment);
    }

    async fn ready(&self) -> Result<()> {
        doctor::require_primary(&self.0.hello().await?)
    }

    async fn get(&self, key: &str) -> Result<Snapshot<ObjectId>> {
        // `$facet` has a result even if the document is missing, and so carries the time.
        let pipeline = vec![
            doc! { "$match": { "_id": key } },
            doc! { "$facet": { "found": [{ "$project": { "version": 1, "body": 1, "written": 1 } }] } },
            doc! { "$set": { "now": "$$NOW" } },
        ];
        let query = doc! { "aggregate": self.collection(), "pipeline": pipeline, "cursor": {} };
        let Some(result) = self.read(query).await?.pop() else {
            // `mongos` skips the pipeline if the database doesn't exist.
            return Ok(Snapshot { object: None, now: time(&self.0.run(doc! { "hello": 1 }).await?, "localTime")? });
        };
        let found = documents(result.get_array("found").map_err(|_| lacks("documents"))?).next();
        let object = found.map(|document| object(document).ok_or_else(|| self.not_a_lock(key))).transpose()?;
        Ok(Snapshot { object, now: time(&result, "now")? })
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

    async fn list(&self) -> Result<Vec<(String, Snapshot<ObjectId>)>> {
        Page::collect(|cursor| self.list_page(cursor)).await
    }

    async fn list_page(&self, cursor: Option<String>) -> Result<Page<(String, Snapshot<ObjectId>)>> {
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
        let (mut items, mut next) = (Vec::new(), None);
        for document in self.read(query).await? {
            let key = document.get_str("_id").map_err(|_| lacks("key"))?.to_owned();
            items.push((key.clone(), Snapshot { object: object(&document), now: time(&document, "now")? }));
            next = Some(key);
        }
        Ok(Page::new(items, next))
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        doctor::diagnose(&self.0).await
    }

    async fn close(&self) {
        self.0.close();
    }
}

impl fmt::Debug for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.options.fmt(f)
    }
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
