//! Stores election and job records. Each record is stored in the metadata of an empty blob next to the lock's blob.

use std::time::Duration;

use futures_util::TryFutureExt;
use pilotman_core::backend::{
    BackendError, BoxFuture, Effect, ListedJob, NewRecord, Record, RecordKey, RecordStore, RecordVersion,
};
use pilotman_core::{Error, Result};

use crate::blob::{Blob, Metadata, Properties, RECORD_KEY};
use crate::inspect::{LIST_TIMEOUT, list_blobs};
use crate::lease_backend::LeaseBackend;
use crate::retry::retry;
use crate::store::with_timeout;
use crate::{failure, names};

/// How many times a write is tried if other writers keep changing the record.
const MAX_TRIES: usize = 20;
/// How many records are read at once. Each read takes a connection.
const READ_LIMIT: usize = 16;

/// A record, stored as `<token> <revision> <since> <value>`. The value is hex-encoded, because headers must be ASCII.
/// `since` is when the holder first wrote the record, by the service's clock. The first write can't know that time, so
/// it stores 0, which stands for the blob's modification time.
struct Content {
    version: RecordVersion,
    since: u64,
    value: String,
}

impl Content {
    fn parse(properties: &Properties) -> Option<Self> {
        let mut parts = properties.value(RECORD_KEY)?.split(' ');
        let mut number = || parts.next()?.parse::<u64>().ok();
        let token = number()?;
        let revision = number()?;
        let since = number()?;
        let version = RecordVersion { token, revision: revision.try_into().ok()? };
        let since = if since == 0 { properties.modified } else { since };
        let value = hex::decode(parts.next().unwrap_or_default()).ok()?;
        Some(Self { version, since, value: String::from_utf8(value).ok()? })
    }

    fn metadata(record: &NewRecord, since: u64) -> Metadata {
        let RecordVersion { token, revision } = record.version;
        let digits = hex::encode(&record.value);
        Metadata::from([(RECORD_KEY.to_owned(), format!("{token} {revision} {since} {digits}"))])
    }
}

pub(crate) fn parse_record(properties: &Properties) -> Option<Record> {
    let Content { version, since, value } = Content::parse(properties)?;
    // The service reports whole seconds. Round the start up, so that the age is never too high.
    let since = Duration::from_secs(since.saturating_add(1));
    Some(Record::on_server(version, value, since, Duration::from_secs(properties.reported_at)))
}

impl LeaseBackend {
    fn record_blob(&self, key: &RecordKey) -> Result<Blob> {
        let lock = self.store.blob_of(&key.name)?;
        let unsupported = || {
            Error::unsupported("a client for one blob can't store records")
                .with_advice("use a client for the container")
        };
        self.store.blob_by_raw_name(names::record_blob(&lock.name, key.kind.as_str())).ok_or_else(unsupported)
    }

    async fn read_properties(&self, blob: &Blob) -> Result<Option<Properties>> {
        match retry(&self.store, || blob.properties()).await.answer {
            Ok(properties) => Ok(Some(properties)),
            Err(error) if failure::is_missing_blob(&error) => Ok(None),
            Err(error) => Err(self.store.request_error("can't read the record", &error)),
        }
    }

    async fn write_record(&self, key: &RecordKey, record: &NewRecord) -> Result<bool> {
        let blob = self.record_blob(key)?;
        // Whether a request whose response was lost may have written the record.
        let mut is_uncertain = false;
        let failed = |error: Error, is_uncertain| if is_uncertain { error.with_effect(Effect::Unknown) } else { error };
        for _ in 0..MAX_TRIES {
            let found = self.read_properties(&blob).await.map_err(|error| failed(error, is_uncertain))?;
            let written = match found {
                None => retry(&self.store, || blob.create(Content::metadata(record, 0)).map_ok(drop)).await,
                Some(properties) => {
                    let stored = Content::parse(&properties).ok_or_else(|| not_a_record(&blob))?;
                    if stored.version > record.version {
                        return Ok(false);
                    }
                    let since = if stored.version.token == record.version.token { stored.since } else { 0 };
                    let metadata = Content::metadata(record, since);
                    retry(&self.store, || blob.write(None, &properties.etag, &metadata).map_ok(drop)).await
                }
            };
            is_uncertain |= written.is_uncertain;
            match written.answer {
                Ok(()) => return Ok(true),
                // Another write came first. It may even be our own earlier request, whose response was lost.
                Err(error) if is_race(&error) => {}
                Err(error) => {
                    return Err(failed(self.store.request_error("can't write the record", &error), is_uncertain));
                }
            }
        }
        Err(Error::unavailable(format!("can't write the record {}: others keep changing it", blob.name)))
    }
}

fn is_race(error: &azure_core::Error) -> bool {
    failure::is_changed(error) || failure::has_code(error, &["BlobAlreadyExists", "BlobNotFound"])
}

fn not_a_record(blob: &Blob) -> Error {
    Error::misconfigured(format!("the blob {} is not a record of an election or a job", blob.name))
        .with_advice("use another name, or delete the blob if no other lock or program uses it")
}

impl RecordStore for LeaseBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async {
            let blob = self.record_blob(key)?;
            let Some(properties) = self.read_properties(&blob).await? else { return Ok(None) };
            parse_record(&properties).map(Some).ok_or_else(|| not_a_record(&blob))
        })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        let job = |blob: String, found: Properties| {
            // If the lock's name was hashed to fit, the result leads to the same record all the same.
            let lock = found.value(RECORD_KEY).and(blob.strip_suffix(".pm-job"))?;
            Some(match (ListedJob::named(self.store.naming.lock_name(lock), lock), parse_record(&found)) {
                (Ok(ListedJob::Named(name)), Some(record)) => Ok(ListedJob::WithRecord(name, record)),
                (job, _) => job,
            })
        };
        Box::pin(async move {
            with_timeout(&self.store, LIST_TIMEOUT, list_blobs(&self.store, job)).await?.into_iter().collect()
        })
    }

    fn read_limit(&self) -> Option<usize> {
        Some(READ_LIMIT)
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.write_record(key, record))
    }
}
