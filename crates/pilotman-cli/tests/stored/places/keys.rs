//! etcd and ZooKeeper, whose tokens are the numbers of their writes.

use pilotman::zookeeper::zookeeper_client::{Acls, Client, CreateMode};
use pilotman_testkit::servers::{etcd, shared};
use pilotman_testkit::unique;
use serde_json::{Value, json};

use super::{Place, block_on, output_of, text};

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
