//! The servers that have keys or nodes.

use pilotman::zookeeper::zookeeper_client::{Acls, Client, CreateMode};
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::{etcd, shared};
use pilotman_testkit::unique;
use serde_json::{Value, json};

use super::{Place, block_on, output_of, text};

/// One server, or the nodes of a quorum.
pub(crate) struct Redis(Vec<Node>);

impl Redis {
    pub(crate) fn with_nodes(count: usize) -> Self {
        Self((0..count).map(|_| Node::start(&[]).unwrap()).collect())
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
                // Only strings outlast their holds. Any other type fails here.
                let value = node.cli(&["GET", &key]).unwrap().to_string();
                let expiry = node.cli(&["PTTL", &key]).unwrap().integer().filter(|millis| *millis > 0);
                entries.push(json!({ "node": index, "key": key, "value": value, "expires_in_ms": expiry }));
            }
        }
        entries
    }

    fn restore(&mut self, entries: &[Value]) {
        for (index, node) in self.0.iter().enumerate() {
            node.cli(&["FLUSHALL"]).unwrap();
            for entry in entries.iter().filter(|entry| entry["node"] == index) {
                let key = text(&entry["key"]);
                node.cli(&["SET", key, text(&entry["value"])]).unwrap();
                if let Some(millis) = entry["expires_in_ms"].as_u64() {
                    node.cli(&["PEXPIRE", key, &millis.to_string()]).unwrap();
                }
            }
        }
    }
}

/// Its tokens are the server's revisions. So a dump ends with the revision, which a restore must reach, as a backup would.
#[derive(Default)]
pub(crate) struct Etcd {
    prefix: String,
}

fn etcdctl(arguments: &[&str]) -> String {
    output_of(etcd::etcdctl(&shared("etcd").unwrap().ports()).unwrap().args(arguments))
}

/// Makes a write, and returns its revision.
fn next_revision() -> u64 {
    let reply: Value = serde_json::from_str(&etcdctl(&["put", "--write-out=json", "revision", ""])).unwrap();
    reply["header"]["revision"].as_u64().unwrap()
}

impl Place for Etcd {
    fn url(&self) -> String {
        format!("{}{}", shared("etcd").unwrap().url(), self.prefix)
    }

    fn dump(&self) -> Vec<Value> {
        let listing = etcdctl(&["get", "--prefix", &self.prefix]);
        let lines = Vec::from_iter(listing.lines());
        let entries =
            lines.chunks(2).map(|pair| json!({ "key": pair[0].strip_prefix(&self.prefix), "value": pair[1] }));
        entries.chain([json!({ "revision": next_revision() })]).collect()
    }

    fn restore(&mut self, entries: &[Value]) {
        self.prefix = format!("/{}", unique());
        for entry in entries {
            match entry["revision"].as_u64() {
                Some(revision) => while next_revision() < revision {},
                None => drop(etcdctl(&["put", &(self.prefix.clone() + text(&entry["key"])), text(&entry["value"])])),
            }
        }
    }

    fn counter(&self, _: u64) -> Option<String> {
        None
    }
}

/// Its tokens are the server's transaction ids, so a dump ends with one, as that of [`Etcd`] does.
#[derive(Default)]
pub(crate) struct ZooKeeper {
    root: String,
}

async fn connect_to_zookeeper() -> Client {
    Client::connect(&format!("127.0.0.1:{}", shared("zookeeper").unwrap().ports()[0])).await.unwrap()
}

impl ZooKeeper {
    /// Makes a write, and returns its transaction id.
    async fn next_zxid(&self, client: &Client) -> i64 {
        client.set_data(&self.root, b"", None).await.unwrap().mzxid
    }
}

impl Place for ZooKeeper {
    fn url(&self) -> String {
        format!("{}{}", shared("zookeeper").unwrap().url(), self.root)
    }

    fn dump(&self) -> Vec<Value> {
        block_on(async {
            let client = connect_to_zookeeper().await;
            let (mut entries, mut parents) = (Vec::new(), vec![self.root.clone()]);
            while let Some(parent) = parents.pop() {
                for child in client.list_children(&parent).await.unwrap() {
                    let path = format!("{parent}/{child}");
                    let data = String::from_utf8(client.get_data(&path).await.unwrap().0).unwrap();
                    entries.push(json!({ "path": path.strip_prefix(&self.root), "data": data }));
                    parents.push(path);
                }
            }
            entries.push(json!({ "zxid": self.next_zxid(&client).await }));
            entries
        })
    }

    fn restore(&mut self, entries: &[Value]) {
        self.root = format!("/{}", unique());
        block_on(async {
            let client = connect_to_zookeeper().await;
            let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
            client.create(&self.root, b"", &options).await.unwrap();
            for entry in entries {
                if let Some(zxid) = entry["zxid"].as_i64() {
                    while self.next_zxid(&client).await < zxid {}
                } else {
                    let path = self.root.clone() + text(&entry["path"]);
                    client.create(&path, text(&entry["data"]).as_bytes(), &options).await.unwrap();
                }
            }
        });
    }

    fn counter(&self, _: u64) -> Option<String> {
        None
    }
}
