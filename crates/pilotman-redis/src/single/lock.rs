//! Builds the arguments of the lock scripts and parses their replies.
//!
//! A *single attempt* doesn't wait for the lock. A *free turn* is a period in which `leave-free` suspends hand-offs, so
//! that programs that poll can get a mutex.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pilotman_core::backend::{Attempt, AttemptId, BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result, Target};
use redis::{Cmd, Value};

use crate::common::foreign::refuse_data;
use crate::common::free_turns::{LockTurns, free_turn_error};
use crate::common::kind::{HolderKind, Kind};
use crate::dotnet;
use crate::failure::unexpected_reply;
use crate::keys::Keys;
use crate::lease::{MIN_INITIAL_LEASE, initial_lease};
use crate::node::{Answer, Live, Node, ScriptCall};
use crate::options::RedisNode;
use crate::push::{HoldId, format_id, with_mode};
use crate::scripts::{self, Script, ScriptWords};
use crate::values::{decimal, millis, number};

/// One lock, as prepared for its scripts.
#[derive(Debug)]
pub(crate) struct RedisLock {
    pub(crate) keys: Keys,
    pub(crate) kind: Kind,
    /// Whether this is a reader-writer lock in the .NET layout, which has its own scripts.
    pub(crate) is_dotnet_rw: bool,
    pub(crate) turns: LockTurns,
    pub(crate) needs_token: bool,
    note_keys: OnceLock<Vec<String>>,
}

/// The reply to an attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Granted {
        token: u64,
        /// If a single attempt succeeded during a free turn, the time left in that turn. Otherwise zero.
        free: Duration,
    },
    Contended {
        /// The holder's remaining lease, or `None` if the key has no expiry. If the holder is [`HolderKind::Nobody`],
        /// the time left in the free turn.
        left: Option<Duration>,
        /// The number of waiters ahead of us.
        position: u64,
        holder: HolderKind,
        /// The ticket (the unique sort key) of our queue entry, or 0 if we aren't queued.
        ticket: u64,
    },
}

/// How an attempt asks for the lock.
#[derive(Clone, Copy)]
pub(crate) enum AcquireMode<'a> {
    /// A single attempt.
    Once,
    /// The first request of a wait, before joining the queue.
    First,
    /// A request that adds or refreshes a queue entry.
    Queued(&'a QueueEntry),
    /// Like [`Self::Queued`], but it takes no lock if the entry has vanished.
    StillQueued(&'a QueueEntry),
}

/// The queue entry of an attempt. It stays the same across requests.
pub(crate) struct QueueEntry {
    pub(crate) entry: String,
    /// The initial lease that a hand-off grants to this waiter.
    pub(crate) initial_lease: Duration,
}

impl RedisLock {
    pub(crate) fn new(node: &RedisNode, target: &Target) -> Result<Self> {
        Ok(Self {
            keys: dotnet::keys(node, target)?,
            kind: Kind::of(target.primitive),
            is_dotnet_rw: dotnet::is_rw(node, target.primitive),
            turns: LockTurns::default(),
            needs_token: true,
            note_keys: OnceLock::new(),
        })
    }

    /// Returns [`Kind::note_keys`].
    pub(crate) fn note_keys(&self, spec: &RedisNode) -> &[String] {
        self.note_keys.get_or_init(|| self.kind.note_keys(spec, &self.keys))
    }

    /// Returns the keys in the order that the scripts expect.
    fn script_keys(&self, spec: &RedisNode, with_notes: bool) -> ScriptWords<'_, 8> {
        let Keys { lock, queue, waiters, counter, details, .. } = &self.keys;
        let mut keys = ScriptWords::from_iter([lock.as_str(), queue, waiters, counter, details]);
        if with_notes {
            keys.extend(self.note_keys(spec).iter().map(String::as_str));
        }
        keys
    }

    /// Runs a script about holds that any client may have taken. That client may take notes even if this one doesn't.
    pub(crate) async fn run_on_any_hold(
        &self,
        node: &Arc<Node>,
        script: &Script,
        arguments: &[&str],
    ) -> Result<Answer> {
        node.run(script, self.keys.slot, &self.script_keys(&node.spec, true), arguments).await
    }

    /// Returns the name under which a hold is stored.
    pub(crate) fn member(&self, id: AttemptId) -> HoldId {
        match self.kind {
            Kind::Mutex => format_id(id),
            Kind::Shared { mode, .. } => with_mode(mode, &format_id(id)),
        }
    }

    /// Returns the attempt's queue entry, or `None` if the attempt doesn't wait.
    pub(crate) fn queue_entry(&self, attempt: &Attempt, process: &str) -> Option<QueueEntry> {
        if !attempt.waits {
            return None;
        }
        let lease = attempt.spec.lease.unwrap_or(MIN_INITIAL_LEASE);
        let initial_lease = initial_lease(lease);
        let member = self.member(attempt.id);
        let channels = &self.keys.channels;
        let mut entry = format!("{member}|{}|{channels}{process}|{process}", millis(initial_lease));
        if let Kind::Shared { permits, .. } = self.kind {
            entry.push_str(&format!("|{permits}"));
        }
        Some(QueueEntry { entry, initial_lease })
    }

    /// Selects the script for this lock's layout.
    pub(crate) fn script(
        &self,
        mutex: &'static Script,
        shared: &'static Script,
        dotnet_rw: &'static Script,
    ) -> &'static Script {
        match self.kind {
            Kind::Mutex => mutex,
            Kind::Shared { .. } if self.is_dotnet_rw => dotnet_rw,
            Kind::Shared { .. } => shared,
        }
    }

    /// Tries to acquire a free mutex with plain commands, which cost the server less than a script call of its own, but
    /// more than a share of a batch. The token is stored as 0. Returns `None` if nothing was acquired, in which case
    /// the caller falls back to [`Self::acquire`].
    pub(crate) async fn acquire_without_token(&self, node: &Arc<Node>, attempt: &Attempt) -> Result<Option<Arc<Live>>> {
        let live = node.live().await?;
        // Renewals and the release need scripts. If the server refuses those, the acquire must fail too.
        // Only the scripts take notes and wait for a pause.
        if !live.accepts_scripts || live.would_batch() || node.takes_notes() || node.is_paused() {
            return Ok(None);
        }
        let Keys { lock, queue, details: free_turn, .. } = &self.keys;
        let value = [&format_id(attempt.id), ":0:0:", node.process()].concat();
        let mut commands = redis::Pipeline::with_capacity(2);
        let mut set = Cmd::with_capacity(6, 256);
        let mut exists = Cmd::with_capacity(3, 256);
        set.arg("SET")
            .arg(lock)
            .arg(value)
            .arg("NX")
            .arg("PX")
            .arg(millis(attempt.spec.lease.unwrap_or(MIN_INITIAL_LEASE)));
        // This needs no transaction. `EXISTS` sees any waiter that queued before the `SET` and is still waiting.
        exists.arg("EXISTS").arg(queue).arg(free_turn);
        commands.add_command(set).add_command(exists);
        // Boxed, because the driver's future is large, and every acquire's future would contain it.
        match Box::pin(node.pipeline(&live, &commands, attempt)).await.as_deref() {
            Ok([Value::Okay, Value::Int(0)]) => return Ok(Some(live)),
            Ok([Value::Nil | Value::ServerError(_), _]) => return Ok(None),
            replies => logs::debug!(?replies, "undoing an acquire that may have overtaken a waiter"),
        }
        Box::pin(self.undo(node, attempt.id)).await.map_err(|error| error.with_effect(Effect::Unknown))?;
        Ok(None)
    }

    /// Releases an attempt's hold, so that the attempt can be retried under the same id.
    async fn undo(&self, node: &Arc<Node>, id: AttemptId) -> Result<()> {
        let generation = node.live().await?.generation;
        self.release(node, id, None).await?;
        // Fail if the connection was replaced meanwhile. A copy of the release request could be stuck in the old
        // connection, and later end the next hold of this id.
        if node.generation() == Some(generation) {
            Ok(())
        } else {
            Err(Error::unavailable("the connection to Redis was lost during the acquire").with_advice("try again"))
        }
    }

    /// Returns the token to pass to the engine with a grant: `token`, or `None` if this lock needs no tokens.
    pub(crate) fn token(&self, token: u64) -> Option<u64> {
        self.needs_token.then_some(token)
    }

    /// Acquires the lock or joins the queue.
    pub(crate) async fn acquire(
        &self,
        node: &Arc<Node>,
        attempt: &Attempt,
        mode: AcquireMode<'_>,
    ) -> Result<(Reply, Arc<Live>)> {
        let member = self.member(attempt.id);
        let lease = decimal(millis(attempt.spec.lease.unwrap_or(MIN_INITIAL_LEASE)));
        let (entry, initial_lease) = match mode {
            AcquireMode::Queued(queued) | AcquireMode::StillQueued(queued) => {
                (queued.entry.as_str(), millis(queued.initial_lease).to_string())
            }
            AcquireMode::Once | AcquireMode::First => ("", String::new()),
        };
        let permits = match self.kind {
            Kind::Mutex => String::new(),
            Kind::Shared { permits, .. } => permits.to_string(),
        };
        let mutex = if self.needs_token { &scripts::MUTEX_ACQUIRE } else { &scripts::MUTEX_ACQUIRE_NO_TOKEN };
        let takes_notes = node.takes_notes();
        let script = self.script(mutex.get(takes_notes), &scripts::SHARED_ACQUIRE, &dotnet::ACQUIRE);
        let arguments = [&member, node.process(), &lease, node.publish_command(), entry, &initial_lease, &permits, ""];
        // Omit unused arguments to save server time. The script can tell the modes apart, because the entry is empty
        // for an attempt that won't be followed by a wait, and absent for the first request of a wait.
        let arguments = match (self.kind, mode) {
            (Kind::Mutex, AcquireMode::Once) if !attempt.spec.options.will_wait => &arguments[..5],
            (Kind::Mutex, AcquireMode::Once | AcquireMode::First) => &arguments[..4],
            (Kind::Mutex, AcquireMode::Queued(_)) => &arguments[..6],
            (Kind::Mutex, AcquireMode::StillQueued(_)) => &arguments[..7],
            (Kind::Shared { .. }, AcquireMode::StillQueued(_)) => &arguments[..],
            (Kind::Shared { .. }, _) => &arguments[..7],
        };
        let keys = self.script_keys(&node.spec, takes_notes);
        let answer = node.call(&ScriptCall::new(script, self.keys.slot, &keys, arguments), Some(attempt)).await?;
        let reply = parse_reply(&answer.value).ok_or_else(|| unexpected_reply("an acquire", &answer.value))?;
        if let Reply::Contended { holder, .. } = reply {
            // If the request joined the queue, it had an effect, and the caller must remove the entry.
            refuse_data(&node.spec, &attempt.spec.target.name, &self.keys.lock, holder)
                .map_err(|error| error.with_effect(Effect::none_if(entry.is_empty())))?;
        }
        match &reply {
            Reply::Contended { holder: HolderKind::Nobody, left: Some(free), .. } | Reply::Granted { free, .. } => {
                self.turns.set_free(answer.received, *free);
            }
            Reply::Contended { holder, .. } if *holder == HolderKind::OtherClient || holder.is_foreign() => {
                node.environment()?.events.contended_by_rival(&attempt.spec.target.name, attempt.id);
            }
            _ => {}
        }
        Ok((reply, answer.live))
    }

    /// Releases the hold of an attempt and leaves the queue. Returns whether the hold existed.
    pub(crate) fn release(
        &self,
        node: &Arc<Node>,
        id: AttemptId,
        queued: Option<&QueueEntry>,
    ) -> impl Future<Output = Result<bool>> {
        self.send_release(node, id, queued, id, node.takes_notes())
    }

    /// Releases a hold that any client may have detached.
    pub(crate) async fn release_detached(&self, node: &Arc<Node>, id: AttemptId, marker: AttemptId) -> Result<bool> {
        self.send_release(node, id, None, marker, true).await
    }

    /// In a cluster, a second request with the same `marker` counts as the driver's repeat of the first.
    async fn send_release(
        &self,
        node: &Arc<Node>,
        id: AttemptId,
        queued: Option<&QueueEntry>,
        marker: AttemptId,
        with_notes: bool,
    ) -> Result<bool> {
        let member = self.member(id);
        let entry = queued.map_or("", |queued| queued.entry.as_str());
        let script = self.script(scripts::MUTEX_RELEASE.get(with_notes), &scripts::SHARED_RELEASE, &dotnet::RELEASE);
        let mut arguments = ScriptWords::<6>::from_iter([member.as_str(), node.publish_command()]);
        if queued.is_some() || self.turns.arguments().next().is_some() {
            arguments.push(entry);
        }
        arguments.extend(self.turns.arguments());
        let release_marker = (node.spec.is_clustered() && queued.is_none()).then(|| self.keys.released(marker));
        // The marker's place is after the keys of the notes.
        let mut keys = self.script_keys(&node.spec, with_notes || release_marker.is_some());
        keys.extend(release_marker.as_deref());
        let answer = node.release(id, &ScriptCall::new(script, self.keys.slot, &keys, &arguments)).await?;
        match answer.value {
            Value::Int(1) => Ok(true),
            // The hold didn't exist. But if this was a retry, the first request may have released it.
            Value::Int(0 | 2) => Ok(answer.repeated),
            value => Err(unexpected_reply("a release", &value)),
        }
    }

    /// Gives the hold of a mutex a new id and lease. Returns whether the hold exists.
    pub(crate) async fn detach(
        &self,
        node: &Arc<Node>,
        old: AttemptId,
        new: AttemptId,
        lease: Duration,
    ) -> Result<bool> {
        let takes_notes = if node.takes_notes() { "1" } else { "0" };
        let arguments = [&format_id(old), &format_id(new), &*decimal(millis(lease)), takes_notes];
        let answer = self.run_on_any_hold(node, &scripts::MUTEX_DETACH, &arguments).await?;
        node.confirm(&answer.live).await?;
        match answer.value {
            Value::Int(found) => Ok(found == 1),
            value => Err(unexpected_reply("a longer lease", &value)),
        }
    }

    /// Writes the block of a lost hold; see [`super::hold`]. Returns `false` if a later holder has the lock.
    pub(crate) async fn write_back(
        &self,
        node: &Arc<Node>,
        lost: AttemptId,
        block: &Attempt,
        token: u64,
    ) -> Result<bool> {
        let script = self.script(&scripts::MUTEX_WRITE_BACK, &scripts::SHARED_WRITE_BACK, &dotnet::WRITE_BACK);
        let lease = decimal(millis(block.spec.lease.unwrap_or(MIN_INITIAL_LEASE)));
        let arguments = [&self.member(lost), &self.member(block.id), &*decimal(token), node.process(), &lease];
        let keys = self.script_keys(&node.spec, node.takes_notes());
        match node.call(&ScriptCall::new(script, self.keys.slot, &keys, &arguments), Some(block)).await?.value {
            Value::Int(exists) => Ok(exists == 1),
            value => Err(unexpected_reply("a write-back", &value)),
        }
    }

    /// Returns a new token for a hold, or `None` if the hold is gone.
    pub(crate) async fn next_token(&self, node: &Arc<Node>, id: AttemptId) -> Result<Option<(u64, Arc<Live>)>> {
        let member = self.member(id);
        let script = self.script(&scripts::MUTEX_NEXT_TOKEN, &scripts::SHARED_NEXT_TOKEN, &dotnet::NEXT_TOKEN);
        let arguments: Vec<&str> = std::iter::once(member.as_str()).chain(self.turns.arguments()).collect();
        let keys = self.script_keys(&node.spec, node.takes_notes());
        let answer = node.run(script, self.keys.slot, &keys, &arguments).await?;
        match &answer.value {
            Value::Int(0) => Ok(None),
            Value::Int(-1) => Err(free_turn_error()),
            value => number(value)
                .map(|token| Some((token, answer.live.clone())))
                .ok_or_else(|| unexpected_reply("a request for a token", value)),
        }
    }
}

fn parse_reply(value: &Value) -> Option<Reply> {
    let parts = match value {
        Value::Array(parts) => parts,
        Value::BulkString(_) => return Some(Reply::Granted { token: number(value)?, free: Duration::ZERO }),
        _ => return None,
    };
    if let [token, free] = &parts[..] {
        return Some(Reply::Granted { token: number(token)?, free: Duration::from_millis(number(free)?) });
    }
    let [left, position, holder, ticket] = &parts[..] else { return None };
    // -1 means no expiry, and -2 means just expired.
    let left = match left {
        Value::Int(left) => u64::try_from(*left).ok().map(Duration::from_millis),
        _ => return None,
    };
    Some(Reply::Contended {
        left,
        // Nil if our entry is no longer queued. The next request finds out why.
        position: number(position).unwrap_or(0),
        holder: HolderKind::read(holder),
        ticket: number(ticket).unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    #[test]
    fn replies_are_read() {
        let ours = |free| Some(Reply::Granted { token: 1_763_772_000_123_456, free: Duration::from_millis(free) });
        assert_eq!(parse_reply(&bulk("1763772000123456")), ours(0));
        assert_eq!(parse_reply(&Value::Array(vec![bulk("1763772000123456"), Value::Int(700)])), ours(700));
        let others = Value::Array(vec![Value::Int(250), Value::Int(3), Value::Int(1), bulk("17")]);
        let left = Some(Duration::from_millis(250));
        assert_eq!(
            parse_reply(&others),
            Some(Reply::Contended { left, position: 3, holder: HolderKind::OtherProgram, ticket: 17 })
        );
        let endless = Value::Array(vec![Value::Int(-1), Value::Int(0), Value::Int(0), bulk("")]);
        assert_eq!(
            parse_reply(&endless),
            Some(Reply::Contended { left: None, position: 0, holder: HolderKind::Queued, ticket: 0 })
        );
        for bad in [Value::Nil, Value::Okay, bulk("x"), Value::Array(vec![]), Value::Int(1)] {
            assert_eq!(parse_reply(&bad), None, "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics(numbers in prop::collection::vec(any::<i64>(), 0..6), text in any::<Vec<u8>>()) {
            let mut parts: Vec<_> = numbers.into_iter().map(Value::Int).collect();
            parts.push(Value::BulkString(text.clone()));
            parse_reply(&Value::Array(parts));
            parse_reply(&Value::BulkString(text));
        }
    }
}
