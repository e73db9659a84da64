//! One Redis, or the nodes of a quorum.

use std::time::SystemTime;

use pilotman_testkit::servers::redis::Node;
use serde_json::{Map, Value, json};

use super::{Place, text};

/// A restore adds this to the times in notes, so that a hold with a short lease lasts until it is checked.
const EXTRA_MS: u64 = 3_600_000;

pub(crate) struct Redis(Vec<Node>);

impl Redis {
    pub(crate) fn with_nodes(count: usize) -> Self {
        Self::start(count, &[])
    }

    /// Starts servers that can evict. Only those get notes, and the key `due`.
    pub(crate) fn with_caches(count: usize) -> Self {
        Self::start(count, &["--maxmemory", "64mb", "--maxmemory-policy", "volatile-lru"])
    }

    fn start(count: usize, arguments: &[&str]) -> Self {
        Self((0..count).map(|_| Node::start(arguments).unwrap()).collect())
    }
}

impl Place for Redis {
    fn url(&self) -> String {
        let hosts = Vec::from_iter(self.0.iter().map(|node| format!("127.0.0.1:{}", node.port()))).join(",");
        // Nodes that get the ports of the frozen ones seem to have restarted, and are in quarantine for this long.
        if self.0.len() > 1 {
            format!("redlock://{hosts}?longest-lease=12s&lease=12s")
        } else {
            format!("redis://{hosts}")
        }
    }

    fn dump(&self) -> Vec<Value> {
        let mut entries = Vec::new();
        for (index, node) in self.0.iter().enumerate() {
            let mut keys = Vec::from_iter(node.cli(&["KEYS", "*"]).unwrap().items().iter().map(ToString::to_string));
            keys.sort();
            for key in keys {
                let expiry = node.cli(&["PTTL", &key]).unwrap().integer().filter(|millis| *millis > 0);
                let mut entry = json!({ "node": index, "key": key, "expires_in_ms": expiry });
                match node.cli(&["TYPE", &key]).unwrap().text().unwrap() {
                    "hash" => entry["fields"] = pairs(node, &["HGETALL", &key]),
                    "zset" => entry["scores"] = pairs(node, &["ZRANGE", &key, "0", "-1", "WITHSCORES"]),
                    _ => entry["value"] = node.cli(&["GET", &key]).unwrap().to_string().into(),
                }
                entry["dumped_at_ms"] = now_in_millis().into();
                entries.push(entry);
            }
        }
        entries
    }

    fn restore(&mut self, entries: &[Value]) {
        for (index, node) in self.0.iter().enumerate() {
            node.cli(&["FLUSHALL"]).unwrap();
            for entry in entries.iter().filter(|entry| entry["node"] == index) {
                restore_key(node, entry);
            }
        }
    }
}

fn now_in_millis() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

/// Returns a reply that alternates between names and values as an object.
fn pairs(node: &Node, command: &[&str]) -> Value {
    let reply = node.cli(command).unwrap();
    let (pairs, _) = reply.items().as_chunks();
    Map::from_iter(pairs.iter().map(|[name, value]| (name.to_string(), value.to_string().into()))).into()
}

/// Notes and `due` have points in time instead of expiries. Those move as if the dump had been made just now.
fn restore_key(node: &Node, entry: &Value) {
    let key = text(&entry["key"]);
    let shift_ms = || now_in_millis() - entry["dumped_at_ms"].as_u64().unwrap() + EXTRA_MS;
    if let Some(fields) = entry["fields"].as_object() {
        for (field, value) in fields {
            let value = if key.ends_with(":notes") { later_note(text(value), shift_ms()) } else { text(value).into() };
            node.cli(&["HSET", key, field, &value]).unwrap();
        }
    } else if let Some(scores) = entry["scores"].as_object() {
        for (member, time) in scores {
            let time = text(time).parse::<u64>().unwrap() + shift_ms();
            node.cli(&["ZADD", key, &time.to_string(), member]).unwrap();
        }
    } else {
        node.cli(&["SET", key, text(&entry["value"])]).unwrap();
    }
    if let Some(millis) = entry["expires_in_ms"].as_u64() {
        node.cli(&["PEXPIRE", key, &millis.to_string()]).unwrap();
    }
}

/// Moves the time in a mutex's note. It is the last word but one, in microseconds.
fn later_note(note: &str, shift_ms: u64) -> String {
    let (rest, lease) = note.rsplit_once(' ').unwrap();
    let (value, since) = rest.rsplit_once(' ').unwrap();
    format!("{value} {} {lease}", since.parse::<u64>().unwrap() + shift_ms * 1000)
}
