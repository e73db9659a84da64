//! Finds out whether the server can evict keys, and refuses what nothing can protect from that.
//!
//! Under the policies `volatile-*`, only keys that expire can go. So holds get *notes* in keys that don't, and records
//! lose their expiry; see `mutex_notes.lua` and `shared_notes.lua`. [Sweeps](super::sweep) then do the expiring.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result, Waiver};
use redis::RedisResult;

use super::check::Primary;
use super::identity::{field, info};
use super::{Exchange, Node};
use crate::failure::failed;

/// What a server evicts when its memory is full, from the least harmful to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Policy {
    Nothing,
    /// Keys that expire.
    Volatile,
    /// The server doesn't say. That is no reason for a refusal.
    Unknown,
    /// Any key that has been idle. Holders keep their notes in use, but nobody does that for a record or a detached hold.
    IdleKeys,
    /// Also keys in use. Under `allkeys-lfu`, a new lock and its note are read less often than most cached keys.
    AnyKey,
}

impl Policy {
    /// Takes the fields `maxmemory` and `maxmemory_policy` of `INFO`, which are empty if they are missing.
    pub(crate) fn new(limit: &str, policy: &str) -> Self {
        match (limit, policy) {
            ("0", _) | (_, "noeviction") => Self::Nothing,
            ("", _) => Self::Unknown,
            (_, "allkeys-random" | "allkeys-lfu") => Self::AnyKey,
            _ if policy.starts_with("allkeys-") => Self::IdleKeys,
            _ if policy.starts_with("volatile-") => Self::Volatile,
            _ => Self::Unknown,
        }
    }
}

/// What a caller wants to keep on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    Locks,
    /// The records of jobs.
    Jobs,
    DetachedLocks,
}

pub(super) async fn policy(connection: &impl Exchange) -> RedisResult<Policy> {
    let memory = info(connection, "memory").await?.unwrap_or_default();
    Ok(Policy::new(field(&memory, "maxmemory"), field(&memory, "maxmemory_policy")))
}

/// Stands for the policy until the first connection.
const NO_POLICY: u8 = u8::MAX;

/// What the policies that this process has seen mean for it.
pub(super) struct Eviction {
    /// It stays on, because only a client that takes notes removes its own.
    takes_notes: AtomicBool,
    /// The least harmful [`Policy`]. So a process stops refusing once the server is mended, and never starts later.
    mildest: AtomicU8,
}

impl Default for Eviction {
    fn default() -> Self {
        Self { takes_notes: AtomicBool::new(false), mildest: AtomicU8::new(NO_POLICY) }
    }
}

impl Eviction {
    /// Returns whether this policy has turned the notes on.
    pub(super) fn record(&self, policy: Policy) -> bool {
        let needs_notes = policy != Policy::Nothing;
        // The notes come first, because acquires start as soon as a policy is known.
        let took_notes = self.takes_notes.fetch_or(needs_notes, Ordering::AcqRel);
        self.mildest.fetch_min(policy as u8, Ordering::AcqRel);
        needs_notes && !took_notes
    }
}

impl Use {
    fn refused_from(self) -> Policy {
        match self {
            Self::Locks => Policy::AnyKey,
            Self::Jobs | Self::DetachedLocks => Policy::IdleKeys,
        }
    }

    pub(crate) fn refusal(self) -> Error {
        let message = match self {
            Self::Locks => {
                "this Redis can evict a held lock at any time, because its policy is allkeys-lfu or allkeys-random"
            }
            Self::DetachedLocks => {
                "this Redis can evict a lock that no process holds, because its policy is one of allkeys-*"
            }
            Self::Jobs => {
                "this Redis can evict a job's record, so that the job runs twice, because its policy is one of allkeys-*"
            }
        };
        let advice = "set its maxmemory-policy to volatile-lru or noeviction, or accept the risk with allow=eviction";
        Error::misconfigured(message).with_advice(advice)
    }
}

impl Node {
    /// Returns whether holds need notes, and records must not expire. That is known after the first connection.
    pub(crate) fn takes_notes(&self) -> bool {
        self.eviction.takes_notes.load(Ordering::Acquire)
    }

    /// Returns `false` until the server's policy is known, and while it rules out this use.
    pub(super) fn accepts_policy(&self, wanted: Use) -> bool {
        let mildest = self.eviction.mildest.load(Ordering::Acquire);
        let is_waived = || self.environment().is_ok_and(|environment| environment.allows(Waiver::Eviction));
        mildest < wanted.refused_from() as u8 || mildest != NO_POLICY && is_waived()
    }

    /// Connects if the server's policy isn't known yet, and fails if it rules out this use.
    pub(crate) async fn ensure_safe_from_eviction(self: &Arc<Self>, wanted: Use) -> Result<()> {
        if self.accepts_policy(wanted) {
            return Ok(());
        }
        let live = self.live().await?;
        if self.accepts_policy(wanted) {
            return Ok(());
        }
        // No check runs while every request is refused, so ask whether the server has been mended.
        let primary = Primary { node: self, live: &live, slot: 0 };
        let policy = Box::pin(policy(&primary)).await.map_err(|error| failed(error).with_effect(Effect::None))?;
        self.eviction.record(policy);
        if self.accepts_policy(wanted) { Ok(()) } else { Err(wanted.refusal()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_counts_only_with_a_limit() {
        assert_eq!(Policy::new("0", "allkeys-random"), Policy::Nothing);
        assert_eq!(Policy::new("", "noeviction"), Policy::Nothing);
        assert_eq!(Policy::new("9", "volatile-random"), Policy::Volatile);
        assert_eq!(Policy::new("9", "allkeys-lru"), Policy::IdleKeys);
        assert_eq!(Policy::new("9", "allkeys-lfu"), Policy::AnyKey);
        assert_eq!(Policy::new("9", "allkeys-random"), Policy::AnyKey);
        for (limit, policy) in [("", ""), ("", "allkeys-random"), ("9", "")] {
            assert_eq!(Policy::new(limit, policy), Policy::Unknown);
        }
    }
}
