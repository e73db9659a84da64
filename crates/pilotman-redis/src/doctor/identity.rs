//! Detects when two addresses lead to the same server. This works even if the Redis user isn't allowed to read the
//! server's run id.
//!
//! Each connection subscribes to a channel of its own. If a later connection sees a subscriber on that channel, both
//! are connected to the same server.

use pilotman_core::Result;
use redis::Value;

use crate::failure::{failed, unexpected_reply};
use crate::node::{Node, ServerConnection};

/// The servers seen so far. Their connections keep the subscriptions alive.
#[derive(Default)]
pub(super) struct Identities {
    channels: Vec<String>,
    servers: Vec<(String, ServerConnection)>,
}

impl Identities {
    /// Gives the server an id. A server that was seen before gets its earlier id. A new server keeps `id`, or gets a
    /// generated one if `id` is `None`.
    pub(super) async fn assign(
        &mut self,
        node: &Node,
        connection: ServerConnection,
        id: &mut Option<String>,
    ) -> Result<()> {
        let counts = connection.ask(redis::cmd("PUBSUB").arg("NUMSUB").arg(&self.channels)).await.map_err(failed)?;
        let known_index = first_subscribed(&counts).ok_or_else(|| unexpected_reply("PUBSUB NUMSUB", &counts))?;
        if let Some((known_id, _)) = known_index.and_then(|nth| self.servers.get(nth)) {
            *id = Some(known_id.clone());
            return Ok(());
        }
        let channel = format!("{}push:doctor:{:016x}", node.spec.key_format.internal_prefix(), node.random());
        connection.ask(redis::cmd("SUBSCRIBE").arg(&channel)).await.map_err(failed)?;
        self.servers.push((id.get_or_insert_with(|| channel.clone()).clone(), connection));
        self.channels.push(channel);
        Ok(())
    }
}

/// Returns the index of the first channel with a subscriber in a `PUBSUB NUMSUB` reply. `Some(None)` means that there
/// is no such channel, and `None` that the reply is malformed.
pub(crate) fn first_subscribed(reply: &Value) -> Option<Option<usize>> {
    Some(reply.as_map_iter()?.position(|(_, count)| *count != Value::Int(0)))
}
