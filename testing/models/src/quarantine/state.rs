//! The state of the nodes and the clients. All times are remaining times, in ticks.
//!
//! *Locking* clients acquire the lock. *Enrolling* clients create the nodes' membership records, and lift the
//! quarantines if no node has ever voted.

use std::fmt;
use std::hash::{Hash, Hasher};

use super::{CLIENTS, NODES, QUORUM, Setup};
use crate::explore::fingerprint;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Lock {
    pub(super) owner: u8,
    /// The ticks until the lock expires.
    pub(super) left: u8,
}

/// The nonce of a node that has never voted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Nonce {
    /// The current nonce of this enrolling client.
    By(u8),
    /// An earlier nonce, which no client uses again.
    Other,
}

/// The membership record of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Record {
    pub(super) nonce: Option<Nonce>,
    /// The ticks until the quarantine ends.
    pub(super) left: u8,
    /// The record predates a restart, and no client has checked it since.
    pub(super) stale: bool,
}

/// An enrolling client's progress on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Progress {
    /// The current step is done.
    Done,
    /// The current step is pending.
    Due,
    /// The nonce is unchanged since the client read it.
    Same,
    /// The nonce has changed since the client read it.
    Changed,
}

impl EnrollPhase {
    /// Returns whether the client has yet to perform this phase on a node with this progress.
    pub(super) fn is_due(self, progress: Progress) -> bool {
        match self {
            Self::Idle => false,
            Self::Asking | Self::Lifting => progress == Progress::Due,
            Self::Claiming => progress != Progress::Done,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum EnrollPhase {
    Idle,
    /// The client creates the missing records, and reads all nonces.
    Asking,
    /// The client replaces each nonce that it read with its own.
    Claiming,
    /// The client ends the quarantine of each node that still has the client's nonce.
    Lifting,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Node {
    pub(super) record: Option<Record>,
    pub(super) lock: Option<Lock>,
    /// The remaining time of each locking client's vote.
    pub(super) votes: [u8; CLIENTS],
    pub(super) progress: [Progress; CLIENTS],
    /// Whether each locking client has seen this node out of quarantine. Tracked only until the client has seen a
    /// quorum of such nodes.
    pub(super) seen_unquarantined: [bool; CLIENTS],
    /// The name in traces. Comparisons ignore it.
    pub(super) name: char,
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.record, self.lock, self.votes, self.progress, self.seen_unquarantined).hash(state);
    }
}

impl Node {
    /// Records that the nonce was replaced or removed.
    pub(super) fn mark_nonce_changed(&mut self) {
        for progress in self.progress.iter_mut().filter(|progress| **progress == Progress::Same) {
            *progress = Progress::Changed;
        }
    }

    pub(super) fn set_nonce(&mut self, nonce: Option<Nonce>) {
        if let Some(record) = &mut self.record
            && (record.nonce != nonce || nonce == Some(Nonce::Other))
        {
            record.nonce = nonce;
            self.mark_nonce_changed();
        }
    }

    /// Starts a quarantine if the record predates a restart.
    pub(super) fn check_record(&mut self, lease: u8) {
        if let Some(record) = &mut self.record
            && record.stale
        {
            *record = Record { nonce: None, left: lease, stale: false };
            self.mark_nonce_changed();
        }
    }
}

/// The nodes and the clients at one moment.
#[derive(Debug, Clone, Hash)]
pub struct State {
    pub(super) nodes: [Node; NODES],
    pub(super) enrolling: [EnrollPhase; CLIENTS],
    /// Whether each locking client has seen a quorum of nodes out of quarantine.
    pub(super) has_seen_quorum: [bool; CLIENTS],
    /// The number of data losses that can still happen.
    pub(super) losses: u8,
    /// The number of restarts that can still happen.
    pub(super) restarts: u8,
    enrolling_clients: usize,
}

impl State {
    pub(super) fn new(setup: &Setup) -> Self {
        let record = setup.used.then_some(Record { nonce: None, left: 0, stale: false });
        let node = |name| Node {
            record,
            lock: None,
            votes: [0; CLIENTS],
            progress: [Progress::Done; CLIENTS],
            seen_unquarantined: [false; CLIENTS],
            name,
        };
        Self {
            nodes: [node('1'), node('2'), node('3')],
            enrolling: [EnrollPhase::Idle; CLIENTS],
            has_seen_quorum: [false; CLIENTS],
            losses: setup.losses,
            restarts: setup.restarts,
            enrolling_clients: setup.enrolling,
        }
    }

    pub(super) fn holds(&self, client: usize) -> bool {
        self.nodes.iter().filter(|node| node.votes[client] > 0).count() >= QUORUM
    }

    /// Updates whether a locking client has seen a quorum of nodes out of quarantine.
    pub(super) fn update_has_seen_quorum(&mut self, client: usize) {
        self.has_seen_quorum[client] |=
            self.nodes.iter().filter(|node| node.seen_unquarantined[client]).count() >= QUORUM;
        if self.has_seen_quorum[client] {
            self.nodes.iter_mut().for_each(|node| node.seen_unquarantined[client] = false);
        }
    }

    /// Starts an enrolling client's next phase on all nodes.
    pub(super) fn start_phase(&mut self, client: usize, phase: EnrollPhase) {
        self.enrolling[client] = phase;
        self.nodes.iter_mut().for_each(|node| node.progress[client] = Progress::Due);
    }

    /// Stops an enrolling client and retires its nonce.
    pub(super) fn stop(&mut self, client: usize) {
        self.enrolling[client] = EnrollPhase::Idle;
        for node in &mut self.nodes {
            node.progress[client] = Progress::Done;
            let record = node.record.as_mut().filter(|record| record.nonce == Some(Nonce::By(client as u8)));
            if let Some(record) = record {
                record.nonce = Some(Nonce::Other);
            }
        }
    }

    /// Advances the time by one tick. If `keeps_nonces` is set (a deliberate bug), nonces outlive their quarantines.
    pub(super) fn tick(&mut self, keeps_nonces: bool) {
        for node in &mut self.nodes {
            node.lock = node.lock.filter(|lock| lock.left > 1).map(|lock| Lock { left: lock.left - 1, ..lock });
            node.votes.iter_mut().for_each(|left| *left = left.saturating_sub(1));
            if let Some(record) = node.record.as_mut().filter(|record| record.left > 0) {
                record.left -= 1;
                // From now on the node can vote, so it must no longer look unused.
                if record.left == 0 && !keeps_nonces {
                    node.set_nonce(None);
                }
            }
        }
    }

    /// Merges states that differ only by a permutation of nodes, or of clients of the same kind.
    pub(super) fn make_canonical(&mut self) {
        let mut best: Option<(u64, Self)> = None;
        // The two enrolling clients are interchangeable only if both are enabled.
        let both_enroll = self.enrolling_clients > 1;
        let swaps = [(false, false), (true, false), (false, true), (true, true)];
        for (swap_locking, swap_enrolling) in swaps.into_iter().take(if both_enroll { 4 } else { 2 }) {
            let mut candidate = self.clone();
            if swap_locking {
                candidate.swap_locking();
            }
            if swap_enrolling {
                candidate.swap_enrolling();
            }
            candidate.nodes.sort_by_cached_key(fingerprint);
            let state_hash = fingerprint(&candidate);
            if best.as_ref().is_none_or(|(least, _)| state_hash < *least) {
                best = Some((state_hash, candidate));
            }
        }
        if let Some((_, candidate)) = best {
            *self = candidate;
        }
    }

    fn swap_locking(&mut self) {
        self.has_seen_quorum.swap(0, 1);
        for node in &mut self.nodes {
            node.votes.swap(0, 1);
            node.seen_unquarantined.swap(0, 1);
            node.lock.iter_mut().for_each(|lock| lock.owner = 1 - lock.owner);
        }
    }

    fn swap_enrolling(&mut self) {
        self.enrolling.swap(0, 1);
        for node in &mut self.nodes {
            node.progress.swap(0, 1);
            if let Some(Record { nonce: Some(Nonce::By(client)), .. }) = &mut node.record {
                *client = 1 - *client;
            }
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut nodes = self.nodes;
        nodes.sort_by_key(|node| node.name);
        for node in nodes {
            write!(f, "{}: ", node.name)?;
            match node.record {
                None => write!(f, "unknown")?,
                Some(Record { nonce, left, stale }) => {
                    match nonce {
                        None => write!(f, "used")?,
                        Some(Nonce::By(client)) => write!(f, "nonce of {}", (b'X' + client) as char)?,
                        Some(Nonce::Other) => write!(f, "a nonce")?,
                    }
                    write!(f, "{}", if stale { ", restarted" } else { "" })?;
                    if left > 0 {
                        write!(f, ", quarantine {left}")?;
                    }
                }
            }
            if let Some(lock) = node.lock {
                write!(f, ", lock {} {}", (b'A' + lock.owner) as char, lock.left)?;
            }
            for (client, left) in node.votes.iter().enumerate().filter(|(_, left)| **left > 0) {
                write!(f, ", votes {} {left}", (b'A' + client as u8) as char)?;
            }
            write!(f, ", {:?} | ", node.progress)?;
        }
        write!(f, "X {:?}, Y {:?}; has seen a quorum {:?}", self.enrolling[0], self.enrolling[1], self.has_seen_quorum)
    }
}
