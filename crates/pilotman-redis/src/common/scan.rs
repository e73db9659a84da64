//! Lists a node's keys.

use std::sync::Arc;

use pilotman_core::{Error, Result};
use redis::Value;

use crate::common::timeout::with_admin_timeout;
use crate::failure::unexpected_reply;
use crate::node::Node;
use crate::values::text;

/// The number of keys that one `SCAN` call examines.
const SCAN_COUNT: u32 = 1000;

/// Returns some of the keys that match `pattern`, and the cursor for the rest, if any. The first cursor is `0`.
pub(crate) async fn scan(node: &Arc<Node>, pattern: &str, cursor: &[u8]) -> Result<(Vec<String>, Option<Vec<u8>>)> {
    if node.spec.is_clustered() {
        return Err(Error::unsupported("the keys of a Redis Cluster can't be listed"));
    }
    let mut scan = redis::cmd("SCAN");
    scan.arg(cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(SCAN_COUNT);
    let answer = with_admin_timeout(node, node.command(&scan)).await?;
    let Value::Array(parts) = &answer else { return Err(unexpected_reply("SCAN", &answer)) };
    let [Value::BulkString(next), Value::Array(keys)] = &parts[..] else {
        return Err(unexpected_reply("SCAN", &answer));
    };
    Ok((keys.iter().filter_map(text).collect(), (next != b"0").then(|| next.clone())))
}
