//! Stores election and job records, each in its own key next to the key of its lock.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use pilotman_core::backend::{AttemptId, NewRecord, Record, RecordKey, RecordKind, RecordVersion};
use pilotman_core::{Primitive, Result, Target};
use redis::Value;

use crate::failure::unexpected_reply;
use crate::keys::Keys;
use crate::node::{Node, Use};
use crate::push::format_id;
use crate::scripts::Script;
use crate::values::{millis, text};

static READ: LazyLock<Script> =
    LazyLock::new(|| Script::new("record_read", &[include_str!("../scripts/record_read.lua")]));
static WRITE: LazyLock<Script> =
    LazyLock::new(|| Script::new("record_write", &[include_str!("../scripts/record_write.lua")]));
static EXPORT: LazyLock<Script> =
    LazyLock::new(|| Script::new("record_export", &[include_str!("../scripts/record_export.lua")]));
static WATCH: LazyLock<Script> = LazyLock::new(|| {
    Script::new(
        "record_watch",
        &[include_str!("../scripts/record_watch.lua"), include_str!("../scripts/record_read.lua")],
    )
});

/// Returns the scripts that a new connection loads.
pub(crate) fn scripts() -> [&'static Script; 3] {
    [&READ, &WRITE, &WATCH]
}

/// The longest expiry of a record, in ms. The server refuses an expiry that overflows when added to the current time.
const LONGEST_EXPIRY: u64 = 1 << 62;

/// Returns `(record key, observers key, the lock's keys)` for this node. Observers are clients that wait for a change.
fn record_keys(node: &Node, key: &RecordKey) -> Result<(String, String, Keys)> {
    let format = &node.spec.key_format;
    let kind = key.kind.as_str();
    let target = Target { name: key.name.clone(), primitive: Primitive::Mutex };
    let keys = Keys::for_target(format, node.spec.is_clustered(), false, &target)?;
    Ok((keys.record(format, kind), keys.record(format, &format!("{kind}-observers")), keys))
}

pub(crate) async fn read(node: &Arc<Node>, key: &RecordKey) -> Result<Option<Record>> {
    let (key, _, lock_keys) = record_keys(node, key)?;
    parse_reply(node.run(&READ, lock_keys.slot, &[&key], &[]).await?.value)
}

/// Waits until this node has a later record than `seen`.
pub(crate) async fn changed(node: &Arc<Node>, key: &RecordKey, seen: Option<RecordVersion>) -> Result<()> {
    let (key, observers, lock_keys) = record_keys(node, key)?;
    let id = AttemptId(node.random().into());
    let registered = node.pushes.register(id);
    let observer = format!("{} {}{}", format_id(id), lock_keys.channels, node.process());
    loop {
        node.listen(lock_keys.slot, &lock_keys.channels).await?;
        let answer = node.run(&WATCH, lock_keys.slot, &[&key, &observers], &[&observer]).await?;
        if parse_reply(answer.value)?.map(|record| record.version) > seen {
            return Ok(());
        }
        registered.mail().await;
    }
}

fn parse_reply(answer: Value) -> Result<Option<Record>> {
    let Value::Array(parts) = &answer else { return Err(unexpected_reply("a record", &answer)) };
    match &parts[..] {
        [Value::Nil | Value::Boolean(false), _] => Ok(None),
        [Value::BulkString(record), Value::BulkString(now)] => {
            parse(record, now).map(Some).ok_or_else(|| unexpected_reply("a record", &answer))
        }
        _ => Err(unexpected_reply("a record", &answer)),
    }
}

fn parse(record: &[u8], now: &[u8]) -> Option<Record> {
    let mut parts = std::str::from_utf8(record).ok()?.splitn(4, ' ');
    let mut number = || parts.next()?.parse::<u64>().ok();
    let token = number()?;
    let revision = number()?;
    let since = number()?;
    let now: u64 = std::str::from_utf8(now).ok()?.parse().ok()?;
    let version = RecordVersion { token, revision: revision.try_into().ok()? };
    Some(Record::on_server(version, parts.next()?.to_owned(), Duration::from_micros(since), Duration::from_micros(now)))
}

pub(crate) async fn write(node: &Arc<Node>, key: &RecordKey, record: &NewRecord) -> Result<bool> {
    let NewRecord { version: RecordVersion { token, revision }, value, keep } = record;
    let numbers = [token.to_string(), revision.to_string(), keep.map_or(0, millis).min(LONGEST_EXPIRY).to_string()];
    let arguments = [&numbers[0], &numbers[1], value, &numbers[2], node.publish_command()];
    write_arguments(node, key, &arguments).await
}

/// Copies a record to a node of a quorum that lacks it. The copy keeps the record's age and expiry.
pub(crate) async fn copy(from: &Arc<Node>, to: &Arc<Node>, key: &RecordKey) -> Result<()> {
    let (record, _, lock_keys) = record_keys(from, key)?;
    let due = from.spec.shared_key("due", lock_keys.slot);
    let exported = from.run(&EXPORT, lock_keys.slot, &[&record, &due], &[]).await?.value;
    let fields: Vec<_> = exported.as_sequence().unwrap_or_default().iter().filter_map(text).collect();
    match &fields[..] {
        [] => Ok(()),
        [token, revision, value, keep, since] => {
            write_arguments(to, key, &[token, revision, value, keep, to.publish_command(), since]).await.map(drop)
        }
        _ => Err(unexpected_reply("a record", &exported)),
    }
}

async fn write_arguments(node: &Arc<Node>, key: &RecordKey, arguments: &[&str]) -> Result<bool> {
    if key.kind == RecordKind::Job {
        node.ensure_safe_from_eviction(Use::Jobs).await?;
    }
    // Only a connection shows whether the server can evict.
    node.live().await?;
    let (key, observers, lock_keys) = record_keys(node, key)?;
    let due = node.takes_notes().then(|| node.spec.shared_key("due", lock_keys.slot));
    let keys: Vec<&str> = [&key, &observers].into_iter().chain(&due).map(String::as_str).collect();
    let answer = node.run(&WRITE, lock_keys.slot, &keys, arguments).await?;
    node.confirm(&answer.live).await?;
    match answer.value {
        Value::Int(written) => Ok(written == 1),
        other => Err(unexpected_reply("a record", &other)),
    }
}
