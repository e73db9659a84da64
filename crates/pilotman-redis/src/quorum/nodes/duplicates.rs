//! Finds a server that is listed under two addresses, and would have two votes.
//!
//! Comparing run ids would suffice, but the user may lack permission to read them. So each connection also subscribes
//! to a channel named after its process and node, and then counts the subscribers on the other nodes' channels. If two
//! connections reach the same server, at least the later one sees the other. All databases of a server share their
//! channels, and a subscription ends with its connection. An existing connection must not subscribe, but its run id is
//! always known.

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};

use super::Quorum;
use crate::common::timeout::within;
use crate::doctor::first_subscribed;
use crate::failure::unexpected_reply;
use crate::node::Live;

impl Quorum {
    /// Fails if another node is the same server as node `index`. A success is cached for the life of the connection.
    pub(in crate::quorum) async fn ensure_distinct(&self, index: usize, live: &Live) -> Result<()> {
        let member = &self.members[index];
        if member.is_distinct(live) {
            return Ok(());
        }
        let found = within(&member.node, member.node.operation_timeout(), self.find_duplicate(index, live)).await;
        let Some(other) = found.map_err(|error| error.with_effect(Effect::None))? else {
            member.set_distinct(Some(live));
            return Ok(());
        };
        // Clear the other node's cached result, so that it is checked again and loses its vote too.
        self.members[other].set_distinct(None);
        Err(Error::misconfigured(format!(
            "the nodes {} and {} are the same server, which would have two votes",
            self.members[other].label, member.label
        ))
        .with_advice("list each server once"))
    }

    async fn find_duplicate(&self, index: usize, live: &Live) -> Result<Option<usize>> {
        let node = &self.members[index].node;
        if node.spec.is_clustered() {
            return Ok(None);
        }
        self.members[index].set_run_id(&live.run_id);
        let channel = |index: usize| {
            format!("{}push:{}:{index}", self.members[index].node.spec.key_format.internal_prefix(), self.process())
        };
        let others: Vec<_> = (0..self.members.len()).filter(|other| *other != index).collect();
        let channels: Vec<_> = others.iter().copied().map(channel).collect();
        if !node.spec.is_existing() {
            node.command(redis::cmd("SUBSCRIBE").arg(channel(index))).await?;
        }
        let counts = node.command(redis::cmd("PUBSUB").arg("NUMSUB").arg(channels)).await?;
        let subscribed = first_subscribed(&counts).ok_or_else(|| unexpected_reply("PUBSUB NUMSUB", &counts))?;
        // Another node is the same server if its channel has a subscriber here. An equal run id counts too, if that
        // node is listed earlier or is connected.
        let is_same = |&(nth, other): &(usize, usize)| {
            let member = &self.members[other];
            subscribed == Some(nth) || member.has_run_id(&live.run_id) && (other < index || member.node.is_connected())
        };
        Ok(others.into_iter().enumerate().find(is_same).map(|(_, other)| other))
    }
}
