//! Stores election and job records, one per node, outside the lock directory.

use std::time::Duration;

use futures_util::future::{OptionFuture, join4};
use pilotman_core::backend::{
    BackendError, BoxFuture, Effect, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use pilotman_core::{Error, Primitive, Result, Target};
use zookeeper_client::{Client, CreateMode, Error as DriverError, MultiWriteResult, Stat};

use crate::backend::ZooKeeperBackend;
use crate::failure;
use crate::naming::{names, path};
use crate::nodes::records::{
    CLOCK_NODE, DIRECTORY, MAX_ATTEMPTS, children, contention_error, create_empty_node, lock_of, record_node,
    server_time, undo_if_denied,
};
use crate::session::node_state::SeenRecord;
use crate::session::reconnection::Reconnection;

/// The data of a record's node: `<token> <revision> <since> <value>`. `since` is the time of the holder's first write,
/// by the server's clock. The client doesn't know that time in advance, so the first write stores 0, which stands for
/// the node's modification time.
struct Content {
    version: RecordVersion,
    since: u64,
    value: String,
}

impl Content {
    fn parse(data: &[u8], mtime: i64) -> Option<Self> {
        let mut parts = std::str::from_utf8(data).ok()?.splitn(4, ' ');
        let mut number = || parts.next()?.parse::<u64>().ok();
        let token = number()?;
        let revision = number()?;
        let since = number()?;
        let since = if since == 0 { u64::try_from(mtime).ok()? } else { since };
        let version = RecordVersion { token, revision: revision.try_into().ok()? };
        Some(Self { version, since, value: parts.next()?.to_owned() })
    }
}

impl ZooKeeperBackend {
    /// Returns the paths of the mutex and of its record.
    fn record_paths(&self, key: &RecordKey) -> Result<(String, String)> {
        let lock = self.lock(&Target { name: key.name.clone(), primitive: Primitive::Mutex })?;
        Ok((lock.path.clone(), record_node(key.kind, &lock.path)))
    }

    async fn read_record(&self, key: &RecordKey) -> Result<Option<Record>> {
        let (lock, node) = self.record_paths(key)?;
        let session = self.sessions.unchecked_session().await?;
        let client = &session.client;
        let holder = session.held_mutex(&lock);
        let (found, clock) = loop {
            // Without the sync, a lagging member would return the record of an earlier holder.
            let synced = client.sync(&node);
            let read = client.get_data(&node);
            // Only jobs need the age, and reading the server's clock costs a write.
            let clock = (key.kind == RecordKind::Job).then(|| client.set_data(CLOCK_NODE, b"", None));
            // The checks of a new session share the round trip.
            let (synced, read, clock, checked) =
                join4(synced, read, OptionFuture::from(clock), session.check_servers()).await;
            checked?;
            match if_exists(synced.and(read)) {
                Err(DriverError::ConnectionLoss | DriverError::Custom(_)) => session.pause().await,
                found => break (found, clock),
            }
        };
        let found = found.map_err(|error| failure::map_request_error(error, &node).with_effect(Effect::None))?;
        if let Some(holder) = holder {
            holder.set_record(SeenRecord { path: node.clone(), node: found.clone() });
        }
        // An earlier version creates the node empty, and then writes the record.
        let Some((data, stat)) = found.filter(|(data, _)| !data.is_empty()) else { return Ok(None) };
        let Content { version, since, value } = Content::parse(&data, stat.mtime).ok_or_else(|| not_a_record(&node))?;
        let now = match clock {
            None => return Ok(Some(Record { version, value, age: Duration::ZERO, server_time: None })),
            Some(Ok(clock)) => clock.mtime,
            Some(Err(_)) => server_time(client, &self.node_options, &node).await?,
        };
        let now = Duration::from_millis(u64::try_from(now).unwrap_or(0));
        Ok(Some(Record::on_server(version, value, Duration::from_millis(since), now)))
    }

    async fn write_record(&self, key: &RecordKey, record: &NewRecord) -> Result<bool> {
        let (lock, node) = self.record_paths(key)?;
        let session = self.sessions.session().await?;
        let client = &session.client;
        let holder = session.held_mutex(&lock);
        // The write is conditional on the node's version, so a holder needn't read the node again. Without the lock,
        // the node could have been pruned and recreated with the same version.
        let mut seen = holder.as_ref().and_then(|holder| holder.take_record(&node));
        let mut created = Vec::new();
        for _ in 0..MAX_ATTEMPTS {
            let found = match seen.take() {
                Some(seen) => Ok(seen.node),
                None => if_exists(client.get_data(&node).await),
            };
            let error = match found {
                Ok(found) => {
                    let Some(data) = next_data(&node, found.as_ref(), record)? else { return Ok(false) };
                    let written = match &found {
                        Some((_, stat)) => client.set_data(&node, &data, Some(stat.version)).await,
                        None => self.create_record(client, &node, &data).await,
                    };
                    match failure::note_answer(written) {
                        Ok(stat) => {
                            if let Some(holder) = holder {
                                holder.set_record(SeenRecord { path: node, node: Some((data, stat)) });
                            }
                            return Ok(true);
                        }
                        Err(DriverError::NoNode) if found.is_none() => {
                            create_empty_node(client, &self.node_options, DIRECTORY, &mut created).await?;
                            continue;
                        }
                        Err(DriverError::BadVersion | DriverError::NoNode | DriverError::NodeExists) => continue,
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            undo_if_denied(client, &error, &created).await;
            // After a lost reply, writing the same version again is harmless.
            session.pause_or_fail(error, &node).await.map_err(failure::to_caller_error)?;
        }
        Err(contention_error(&node))
    }

    /// Creates a record's node in a transaction that also reads and writes it. If the access control list denies that,
    /// no node stays behind to block other clients.
    async fn create_record(&self, client: &Client, node: &str, data: &[u8]) -> Result<Stat, DriverError> {
        let mut writer = client.new_multi_writer();
        writer.add_create(node, b"", &CreateMode::Persistent.with_acls(self.node_options.acls()))?;
        writer.add_check_version(node, 0)?;
        writer.add_set_data(node, data, Some(0))?;
        match writer.commit().await?.pop() {
            Some(MultiWriteResult::SetData { stat }) => Ok(stat),
            other => Err(DriverError::UnexpectedError(format!("the reply to a write is {other:?}"))),
        }
    }
}

/// Turns `NoNode` into `None`.
fn if_exists<T>(reply: Result<T, DriverError>) -> Result<Option<T>, DriverError> {
    match failure::note_answer(reply) {
        Err(DriverError::NoNode) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns the data that replaces the `found` state of the node, or `None` if that has a later record.
fn next_data(node: &str, found: Option<&(Vec<u8>, Stat)>, record: &NewRecord) -> Result<Option<Vec<u8>>> {
    let mut since = 0;
    if let Some((data, stat)) = found.filter(|(data, _)| !data.is_empty()) {
        let stored = Content::parse(data, stat.mtime).ok_or_else(|| not_a_record(node))?;
        if stored.version > record.version {
            return Ok(None);
        }
        if stored.version.token == record.version.token {
            since = stored.since;
        }
    }
    let RecordVersion { token, revision } = record.version;
    Ok(Some(format!("{token} {revision} {since} {}", record.value).into_bytes()))
}

/// Returns the text of the record in a node's data.
pub(crate) fn value_of(data: &[u8]) -> Option<String> {
    Content::parse(data, 0).map(|content| content.value)
}

fn not_a_record(node: &str) -> Error {
    Error::misconfigured(format!("{node} is not a record of an election or a job"))
        .with_advice("remove the node to reset the election's value or the job's last run")
}

impl RecordStore for ZooKeeperBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(self.read_record(key))
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async {
            let session = self.sessions.session().await?;
            let options = &self.sessions.zookeeper;
            let job = |node: &String| {
                let lock = lock_of(node).filter(|lock| record_node(RecordKind::Job, lock) == *node)?;
                let name = names::lock_name(path::name(&lock), &options.directory, options.names);
                // Applications with other lock directories share the directory of records.
                (path::parent(&lock) == Some(options.directory.as_str())).then(|| ListedJob::named(name, &lock))
            };
            children(&session.client, DIRECTORY).await?.iter().filter_map(job).collect()
        })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.write_record(key, record))
    }

    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (_, node) = self.record_paths(key)?;
            let session = self.sessions.session().await?;
            // If there is no room for another watch, never complete, and rely on the engine's polling.
            let Some(_reservation) = session.watches.reserve(&node) else { return std::future::pending().await };
            loop {
                let reconnection = Reconnection::of(&session.client);
                let watch = session.client.check_and_watch_stat(&node).await;
                let (_, watcher) = watch.map_err(|error| failure::map_request_error(error, &node))?;
                if self.read_record(key).await?.map(|record| record.version) > seen {
                    return Ok(());
                }
                reconnection.or_event(watcher).await;
            }
        })
    }
}
