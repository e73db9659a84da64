//! Stores the records of elections and jobs, one in each key, and prunes them.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use pilotman_core::backend::{
    BoxFuture, Leftover, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use pilotman_core::unstable::is_job_record_needed;
use pilotman_core::{Error, Name, Result};

use crate::EtcdBackend;
use crate::client::Cluster;
use crate::layout::{self, Kind, Lock, MARK, wall_time};
use crate::messages::{Condition, KeyValue, Keys, Operation, Response, Txn};

const CONCURRENT_DELETES: usize = 16;

/// A record's value. Its times come from the writer's clock.
struct Content {
    version: RecordVersion,
    /// When the holder with this token first wrote the record.
    since: Duration,
    written: Duration,
    value: String,
}

impl Content {
    fn parse(stored: &KeyValue) -> Option<Self> {
        let mut fields = std::str::from_utf8(&stored.value).ok()?.splitn(6, ' ');
        fields.next().filter(|mark| *mark == MARK)?;
        let mut number = || fields.next()?.parse::<u64>().ok();
        let version = RecordVersion { token: number()?, revision: number()?.try_into().ok()? };
        let [since, written] = [number()?, number()?].map(Duration::from_millis);
        Some(Self { version, since, written, value: fields.next()?.to_owned() })
    }

    fn format(&self) -> String {
        let Self { version: RecordVersion { token, revision }, since, written, value } = self;
        format!("{MARK} {token} {revision} {} {} {value}", since.as_millis(), written.as_millis())
    }

    fn into_record(self, cluster: &Cluster) -> Record {
        let age = Record::age_at(self.since, wall_time(cluster.environment()));
        Record { version: self.version, value: self.value, age, server_time: None }
    }
}

fn key_of(cluster: &Cluster, key: &RecordKey) -> String {
    layout::record_key(&cluster.options.prefix, &key.name, key.kind)
}

/// Returns the record and the revision of its last write.
async fn read(cluster: &Cluster, key: &str) -> Result<Option<(Content, i64)>> {
    let Some(stored) = cluster.client().read(Keys::one(key)).await?.keys.pop() else { return Ok(None) };
    let content = Content::parse(&stored).ok_or_else(|| {
        Error::misconfigured(format!("the key {key} is not a record of an election or a job"))
            .with_advice("use another name or prefix, or delete the key")
    })?;
    Ok(Some((content, stored.mod_revision)))
}

/// Returns all records of one kind, with the names of their mutexes and the revisions of their last writes.
async fn all(cluster: &Cluster, kind: RecordKind) -> Result<Vec<(Name, Content, i64)>> {
    let prefix = &cluster.options.prefix;
    let select = |stored: KeyValue| {
        Some((layout::record_name(prefix, &stored.key, kind)?, Content::parse(&stored)?, stored.mod_revision))
    };
    cluster.client().scan(&layout::records(prefix, kind), select).await
}

/// Deletes the old records of free mutexes. Tokens are revisions, so no deletion can set them back.
pub(crate) async fn prune(cluster: &Cluster, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
    let mut deletes = Vec::new();
    for kind in [RecordKind::Election, RecordKind::Job] {
        for (name, content, revision) in all(cluster, kind).await? {
            let age = wall_time(cluster.environment()).saturating_sub(content.written);
            if age >= older_than && !is_job_record_needed(&content.value, age) {
                deletes.push(prune_record(cluster, RecordKey { name, kind }, revision, age, is_dry_run));
            }
        }
    }
    let pruned: Vec<_> = stream::iter(deletes).buffered(CONCURRENT_DELETES).try_collect().await?;
    Ok(pruned.into_iter().flatten().collect())
}

async fn prune_record(
    cluster: &Cluster,
    record: RecordKey,
    revision: i64,
    age: Duration,
    is_dry_run: bool,
) -> Result<Option<Leftover>> {
    let mutex = Lock::new(&cluster.options.prefix, &record.name, Kind::Mutex);
    let key = key_of(cluster, &record);
    let found = cluster.client().range(mutex.read_rivals()).await?;
    let stays_unused =
        vec![Condition::written_at(&*key, revision), Condition::none_newer(mutex.rivals(), found.header().revision)];
    let delete = Txn { conditions: stays_unused, then: vec![Operation::delete(&*key)], otherwise: Vec::new() };
    let is_pruned =
        mutex.queue(found.keys).is_empty() && (is_dry_run || cluster.client().call(delete).await?.succeeded);
    Ok(is_pruned.then(|| Leftover::new(Some(record.name.as_str().to_owned()), key, age)))
}

impl RecordStore for EtcdBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        let cluster = &self.cluster;
        Box::pin(async {
            Ok(read(cluster, &key_of(cluster, key)).await?.map(|(content, _)| content.into_record(cluster)))
        })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async {
            let cluster = &self.cluster;
            let key = key_of(&self.cluster, key);
            loop {
                let (stored, revision) = read(cluster, &key).await?.unzip();
                let written = wall_time(cluster.environment());
                let since = match stored {
                    Some(stored) if stored.version > record.version => return Ok(false),
                    Some(stored) if stored.version.token == record.version.token => stored.since,
                    _ => written,
                };
                let content = Content { version: record.version, since, written, value: record.value.clone() };
                let conditions = vec![Condition::written_at(&*key, revision.unwrap_or(0))];
                let write =
                    Txn { conditions, then: vec![Operation::put(&key, content.format(), 0)], otherwise: Vec::new() };
                if cluster.client().call(write).await?.succeeded {
                    return Ok(true);
                }
            }
        })
    }

    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let key = key_of(&self.cluster, key);
            loop {
                let mut watch = self.cluster.client().watch(&Keys::one(&*key), &[]).await?;
                if read(&self.cluster, &key).await?.map(|(content, _)| content.version) > seen {
                    return Ok(());
                }
                watch.changes().await;
            }
        })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async {
            let jobs = all(&self.cluster, RecordKind::Job).await?.into_iter();
            Ok(jobs.map(|(name, content, _)| ListedJob::WithRecord(name, content.into_record(&self.cluster))).collect())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This is a stored format.
    #[test]
    fn record_has_its_released_form() {
        let parse = |value: &str| Content::parse(&KeyValue { value: value.into(), ..KeyValue::default() });
        for text in ["pilotman/1 7 2 1000 2000 a b", "pilotman/1 7 2 1000 2000 "] {
            let content = parse(text).unwrap();
            assert_eq!((content.version, content.since.as_secs()), (RecordVersion { token: 7, revision: 2 }, 1));
            assert_eq!(content.format(), text);
        }
        assert!(parse("other/1 7 2 1000 2000 a").is_none());
    }
}
