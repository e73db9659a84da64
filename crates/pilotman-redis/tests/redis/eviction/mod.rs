//! A server that evicts keys when its memory is full.

mod full;
mod notes;
mod quorum;
mod records;
mod refusals;

use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::wait::eventually;

/// Makes the server evict every key that expires, as a growing backlog without an expiry does. Then frees the memory.
fn evict_all(node: &Node) {
    let mut client = node.connect().unwrap();
    let entry = "x".repeat(50_000);
    eventually("all keys that expire are evicted", || {
        while client.call(&["RPUSH", "backlog", &entry]).is_ok() {}
        node.info("db0").unwrap().contains("expires=0")
    });
    client.call(&["DEL", "backlog"]).unwrap();
}
