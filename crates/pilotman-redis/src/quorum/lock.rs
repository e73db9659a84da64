//! One lock on all nodes: its keys, its quorum size, and the replies to its acquires.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use pilotman_core::backend::{Attempt, AttemptId, before_timeout};
use pilotman_core::clock::Time;
use pilotman_core::{Primitive, Result, Target, Votes, unstable};
use redis::Value;

use super::in_flight::InFlight;
use super::member::Member;
use super::scripts::{Layout, Scripts};
use crate::common::free_turns::LockTurns;
use crate::common::kind::{HolderKind, Kind};
use crate::dotnet;
use crate::keys::Keys;
use crate::lease::DEFAULT_LEASE;
use crate::push::{HoldId, format_quorum_id, with_mode};
use crate::scripts::{Script, ScriptWords};
use crate::values::number;

/// A set of nodes, with one bit for each.
pub(super) type NodeSet = u64;

pub(super) fn bit(index: usize) -> NodeSet {
    1 << index
}

/// One lock, prepared for the scripts of all nodes.
#[derive(Debug)]
pub(super) struct QuorumLock {
    pub(super) kind: Kind,
    pub(super) layout: Layout,
    /// The keys on each node. Nodes with the same key format share them.
    pub(super) keys: Vec<Arc<Keys>>,
    /// The writer key on each node. Empty unless the lock uses the .NET layout.
    writers: Vec<String>,
    /// The [keys of the notes](Kind::note_keys) on each node, once a call has needed them.
    note_keys: OnceLock<Vec<Vec<String>>>,
    /// The number of permits, as a script argument.
    pub(super) permits: String,
    /// The number of nodes that must grant the lock.
    pub(super) needed: usize,
    /// The votes of the last failed acquire.
    refusal: Mutex<Option<Votes>>,
    /// The periods in which the `leave-free` option suspends hand-offs.
    pub(super) turns: LockTurns,
}

/// The keys of one call. A release in the .NET layout has the most.
pub(super) type ScriptKeys<'a> = ScriptWords<'a, 10>;

/// The acquire requests in flight.
pub(super) type PendingReplies = InFlight<NodeReply>;

/// The result of one acquire request.
pub(super) struct NodeReply {
    /// The index of the node.
    pub(super) index: usize,
    /// The sequence number of the request.
    pub(super) number: u64,
    /// When the request was sent.
    pub(super) sent: Time,
    /// The reply, and the node's time in ms.
    pub(super) reply: Result<(Reply, u64)>,
}

/// A node's reply to an acquire.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// The node's membership record is missing or has changed.
    NotMember,
    Granted {
        token: u64,
        is_quarantined: bool,
        /// The time left in the current free turn, during which `leave-free` suspends hand-offs.
        free: Duration,
    },
    Contended {
        is_quarantined: bool,
        /// The holder's remaining lease, or `None` if the key has no expiry.
        left: Option<Duration>,
        /// The sequence number of the request that added our queue entry; 0 without an entry.
        entry_number: u64,
        holder_kind: HolderKind,
        rival: Rival,
        /// The number of waiters ahead.
        position: u64,
    },
}

/// The grant because of which a node refuses an acquire.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rival {
    /// Identifies the holder; empty if there are several holders.
    pub(super) hash: String,
    /// The token of the holder, or of one of them; 0 if there is none.
    pub(super) token: u64,
    /// Whether that holder is another pilotman client, and still connected to the node.
    pub(super) is_alive: bool,
}

/// Returns the quorum size: the smallest number of votes that keeps the number of holders within the permits.
pub(super) fn needed(nodes: usize, primitive: Primitive) -> usize {
    let permits = match primitive {
        Primitive::Permit(permits) => permits.get() as usize,
        _ => 1,
    };
    // With more permits than nodes, all nodes must grant.
    let permits = permits.min(nodes);
    nodes * permits / (permits + 1) + 1
}

impl QuorumLock {
    pub(super) fn new(members: &[Arc<Member>], target: &Target) -> Result<Self> {
        let kind = Kind::of(target.primitive);
        let first = &members[0].node.spec;
        let (layout, permits) = match kind {
            Kind::Mutex => (Layout::Mutex, String::new()),
            Kind::Shared { .. } if dotnet::is_rw(first, target.primitive) => (Layout::DotnetRw, String::new()),
            Kind::Shared { permits, .. } => (Layout::Shared, permits.to_string()),
        };
        let mut keys = Vec::with_capacity(members.len());
        let mut writers = Vec::new();
        for spec in members.iter().map(|member| &member.node.spec) {
            let can_reuse_first_keys =
                spec.key_format == first.key_format && spec.is_clustered() == first.is_clustered();
            keys.push(match keys.first() {
                _ if layout == Layout::DotnetRw => {
                    let (keys, writer) = dotnet::quorum_keys(spec, target)?;
                    writers.push(writer);
                    Arc::new(keys)
                }
                Some(keys) if can_reuse_first_keys => Arc::clone(keys),
                _ => Arc::new(Keys::for_target(&spec.key_format, spec.is_clustered(), true, target)?),
            });
        }
        let needed = needed(members.len(), target.primitive);
        Ok(Self {
            kind,
            layout,
            keys,
            writers,
            note_keys: OnceLock::new(),
            permits,
            needed,
            refusal: Mutex::new(None),
            turns: LockTurns::default(),
        })
    }

    pub(super) fn scripts(&self) -> &'static Scripts {
        self.layout.scripts()
    }

    /// Returns the keys that the scripts take on a node, without those of the notes.
    pub(super) fn script_keys(&self, index: usize) -> ScriptKeys<'_> {
        let Keys { lock, queue, waiters, counter, membership, details, .. } = &*self.keys[index];
        let mut keys = ScriptWords::new();
        for key in [lock, queue, waiters, counter, membership, details] {
            keys.push(key.as_str());
        }
        if let Some(writer) = self.writers.get(index) {
            keys.push(writer);
        }
        keys
    }

    /// Like [`Self::script_keys`], followed by the keys of the notes if `with_notes`.
    pub(super) fn keys_for(&self, members: &[Arc<Member>], index: usize, with_notes: bool) -> ScriptKeys<'_> {
        let mut keys = self.script_keys(index);
        if with_notes {
            keys.extend(self.note_keys(members, index));
        }
        keys
    }

    pub(super) fn note_keys(&self, members: &[Arc<Member>], index: usize) -> impl Iterator<Item = &str> + use<'_> {
        let on_node = |(member, keys): (&Arc<Member>, &Arc<Keys>)| self.kind.note_keys(&member.node.spec, keys);
        let on_nodes = self.note_keys.get_or_init(|| members.iter().zip(&self.keys).map(on_node).collect());
        on_nodes[index].iter().map(String::as_str)
    }

    /// Returns the script and the keys of a release on a node. A cluster needs the `marker` of `released.lua`.
    pub(super) fn release_on<'a>(
        &'a self,
        members: &[Arc<Member>],
        index: usize,
        marker: Option<&'a str>,
    ) -> (&'static Script, ScriptKeys<'a>) {
        // The marker's place is after the keys of the notes.
        let with_notes = members[index].node.takes_notes() || marker.is_some();
        let mut keys = self.keys_for(members, index, with_notes);
        keys.extend(marker);
        (&self.layout.scripts_for(with_notes).release, keys)
    }

    /// Returns the keys that the renewal script takes on a node, without those of the notes.
    pub(super) fn renewal_keys(&self, index: usize) -> impl Iterator<Item = &str> {
        let details = (self.layout != Layout::Mutex).then_some(&self.keys[index].details);
        [Some(&self.keys[index].lock), self.writers.get(index), details].into_iter().flatten().map(String::as_str)
    }

    /// Returns the name of a hold on the nodes.
    pub(super) fn hold_id(&self, id: AttemptId) -> HoldId {
        match self.kind {
            Kind::Mutex => format_quorum_id(id),
            Kind::Shared { mode, .. } => with_mode(mode, &format_quorum_id(id)),
        }
    }

    /// Returns the entry of an attempt in a node's queue.
    pub(super) fn entry(&self, index: usize, id: AttemptId, process: &str) -> String {
        let member = self.hold_id(id);
        let channels = &self.keys[index].channels;
        format!("{member}|{channels}{process}|{process}|{}", self.permits)
    }

    pub(super) fn set_refusal(&self, votes: Option<Votes>) {
        *unstable::lock(&self.refusal) = votes;
    }

    pub(super) fn refusal(&self) -> Option<Votes> {
        unstable::lock(&self.refusal).clone()
    }
}

/// Returns the lease of an attempt.
pub(super) fn lease(attempt: &Attempt) -> Duration {
    attempt.spec.lease.unwrap_or(DEFAULT_LEASE)
}

/// Returns the timeout for the nodes' replies. It is shorter than the engine's timeout, so that the backend fails first
/// and its error can include the votes.
pub(super) fn request_limit(attempt: &Attempt) -> Duration {
    before_timeout(attempt.spec.operation_timeout())
}

/// Returns the parsed acquire reply and the node's time in microseconds. `proposal` is the token that the request
/// proposed.
pub(super) fn parse_reply(value: &Value, proposal: u64) -> Option<(Reply, u64)> {
    let parts = match value {
        // `acquire_fast.lua` reports a grant with just the node's time in microseconds, which has 16 digits.
        Value::Int(1_000_000_000_000_000..) => {
            let reply = Reply::Granted { token: proposal, is_quarantined: false, free: Duration::ZERO };
            return Some((reply, number(value)?));
        }
        Value::Array(parts) => parts,
        _ => return None,
    };
    let reply = match &parts[..] {
        [Value::Int(-1)] => return Some((Reply::NotMember, 0)),
        [Value::Int(1), _, _, quarantined, token, free] => Reply::Granted {
            token: number(token)?,
            is_quarantined: *quarantined != Value::Int(0),
            free: Duration::from_millis(number(free)?),
        },
        [
            Value::Int(0),
            _,
            _,
            quarantined,
            Value::Int(left),
            entry_number,
            holder_kind,
            hash,
            position,
            token,
            alive,
        ] => {
            Reply::Contended {
                is_quarantined: *quarantined != Value::Int(0),
                // Negative if the hold never expires.
                left: u64::try_from(*left).ok().map(Duration::from_millis),
                entry_number: number(entry_number)?,
                holder_kind: HolderKind::read(holder_kind),
                rival: Rival {
                    hash: text(hash)?.to_owned(),
                    token: number(token).unwrap_or(0),
                    is_alive: *alive == Value::Int(1),
                },
                // Nil if the entry has left the queue. The next request adds it again.
                position: number(position).unwrap_or(0),
            }
        }
        _ => return None,
    };
    Some((reply, node_micros(&parts[1], &parts[2])?))
}

/// Converts the two parts of a `TIME` reply to microseconds since the epoch.
pub(super) fn node_micros(seconds: &Value, micros: &Value) -> Option<u64> {
    number(seconds)?.checked_mul(1_000_000)?.checked_add(number(micros)?)
}

pub(super) fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        Value::SimpleString(text) => Some(text),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::num::NonZeroU32;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    #[test]
    fn quorums_overlap() {
        for (nodes, quorum) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)] {
            assert_eq!(needed(nodes, Primitive::Mutex), quorum, "{nodes}");
            assert_eq!(needed(nodes, Primitive::Read), quorum, "{nodes}");
        }
        let permits = |permits: u32| Primitive::Permit(NonZeroU32::new(permits).unwrap());
        for (nodes, count, quorum) in [(3, 1, 2), (3, 2, 3), (5, 2, 4), (7, 2, 5), (5, 3, 4), (3, 100, 3), (1, 9, 1)] {
            assert_eq!(needed(nodes, permits(count)), quorum, "{nodes} {count}");
        }
    }

    proptest! {
        /// Exceeding the permit count would take more grants than the nodes can issue.
        #[test]
        fn permits_are_never_exceeded(nodes in 1usize..65, count in 1u32..1000) {
            let quorum = needed(nodes, Primitive::Permit(NonZeroU32::new(count).unwrap()));
            prop_assert!(quorum <= nodes);
            prop_assert!((count as usize + 1) * quorum > nodes * count as usize);
        }

        #[test]
        fn malformed_replies_do_not_panic(numbers in prop::collection::vec(any::<i64>(), 0..10), text in any::<Vec<u8>>()) {
            let mut parts: Vec<_> = numbers.into_iter().map(Value::Int).collect();
            parts.push(Value::BulkString(text));
            parse_reply(&Value::Array(parts), 0);
        }
    }

    #[test]
    fn replies_are_parsed() {
        let now = || [bulk("1763772000"), bulk("123456")];
        let reply = |parts: Vec<Value>| parse_reply(&Value::Array(parts), 0).map(|(reply, _)| reply);
        let [seconds, micros] = now();
        let ours = vec![Value::Int(1), seconds, micros, Value::Int(1), bulk("17"), Value::Int(700)];
        let free = Duration::from_millis(700);
        assert_eq!(reply(ours), Some(Reply::Granted { token: 17, is_quarantined: true, free }));
        let [seconds, micros] = now();
        let rest = [Value::Int(0), Value::Int(-1), bulk("4"), Value::Int(1), bulk("abc"), Value::Int(2)];
        let others =
            [Value::Int(0), seconds, micros].into_iter().chain(rest).chain([bulk("9"), Value::Int(1)]).collect();
        let expected = Reply::Contended {
            is_quarantined: false,
            left: None,
            entry_number: 4,
            holder_kind: HolderKind::OtherProgram,
            rival: Rival { hash: "abc".to_owned(), token: 9, is_alive: true },
            position: 2,
        };
        assert_eq!(reply(others), Some(expected));
        assert_eq!(reply(vec![Value::Int(-1)]), Some(Reply::NotMember));
        assert_eq!(reply(vec![]), None);
        let granted = Reply::Granted { token: 17, is_quarantined: false, free: Duration::ZERO };
        assert_eq!(parse_reply(&Value::Int(1_763_772_000_123_456), 17), Some((granted, 1_763_772_000_123_456)));
        assert_eq!(parse_reply(&Value::Int(1), 17), None);
    }
}
