//! Lets the changes of one lock take turns within this process, and share their writes. Exclusion doesn't depend on it.
//!
//! A record takes one write for each round trip. So the change that has the turn, the *host*, lets the waiting changes
//! edit its draft too. They are its *guests*. These are the rules:
//!
//! 1. Urgent changes go first, such as renewals, releases and tokens. The others go in the order in which their calls
//!    began.
//! 2. Each guest decides on the record as the changes before it have left it. So the write has the same effect as theirs
//!    would have had one by one.
//! 3. A change that has nothing to write is no guest, because only a read can prove that. No later attempt passes
//!    it. Otherwise a stream of readers would keep a writer from ever getting its turn.
//! 4. A release joins no host whose caller may leave, such as an attempt. The write's outcome would then be unknown, and
//!    the release could no longer report a loss.
//! 5. Guests keep their places until their write is confirmed. If it fails, they decide anew for the next one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::{Either, select};
use pilotman_core::backend::Budget;
use pilotman_core::clock::Time;
use pilotman_core::unstable::{SlotPermit, Slots};
use pilotman_core::{Error, Result};

use crate::lock_record::encoded_len;
use crate::locked;
use crate::operation::{ChangeKind, Draft, Guest};

/// Each guest copies the record, and its host's lease counts meanwhile.
const MAX_GUESTS: usize = 128;

/// Keeps the other changes of a lock waiting until it is dropped.
pub(crate) type Turn<'a> = SlotPermit<&'a Slots>;

pub(crate) struct Turns<V> {
    turn: Slots,
    waiting: Mutex<Waiting<V>>,
}

struct Waiting<V> {
    changes: BTreeMap<Rank, Arc<dyn Guest<V>>>,
    next_number: u64,
}

/// The order in which [`Slots`] gives the turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    can_wait: bool,
    since: Time,
    number: u64,
}

/// Keeps a change among the [`Waiting`]. Once this is dropped, no further write gets its edits.
struct Ticket<'a, V> {
    turns: &'a Turns<V>,
    rank: Rank,
}

impl<V> Drop for Ticket<'_, V> {
    fn drop(&mut self) {
        locked(&self.turns.waiting).changes.remove(&self.rank);
    }
}

impl<V> Turns<V> {
    pub(crate) fn new() -> Self {
        Self { turn: Slots::new(1), waiting: Mutex::new(Waiting { changes: BTreeMap::new(), next_number: 0 }) }
    }

    /// Waits for the turn, on behalf of the [current call](Budget::current). Returns `None` if the change is done first.
    pub(crate) async fn take(&self, change: Arc<dyn Guest<V>>, now: Time) -> Result<Option<Turn<'_>>> {
        let budget = Budget::current();
        let _ticket = self.enter(change.clone(), budget.is_urgent(), budget.waiting_since().unwrap_or(now));
        match select(pin!(change.done().notified()), pin!(self.turn.acquire(now))).await {
            Either::Left(_) => {
                budget.restart();
                Ok(None)
            }
            Either::Right((turn, _)) => turn.map(Some),
        }
    }

    fn enter(&self, change: Arc<dyn Guest<V>>, is_urgent: bool, since: Time) -> Ticket<'_, V> {
        let mut waiting = locked(&self.waiting);
        waiting.next_number += 1;
        let rank = Rank { can_wait: !is_urgent, since, number: waiting.next_number };
        waiting.changes.insert(rank, change);
        Ticket { turns: self, rank }
    }

    /// Lets the waiting changes edit the host's draft. Attempts add holds only while the record is below `max_bytes`.
    pub(crate) fn invite(&self, host: ChangeKind, draft: &mut Draft<'_, V>, max_bytes: usize) -> Guests<V> {
        let waiting = locked(&self.waiting);
        if waiting.changes.is_empty() {
            return Guests::none();
        }
        let mut guests = Vec::new();
        let mut bytes = encoded_len(&draft.record);
        let mut has_left_one_out = false;
        for (rank, change) in waiting.changes.iter().filter(|(_, change)| !change.is_done()).take(MAX_GUESTS) {
            let may_join = match change.kind() {
                ChangeKind::Attempt | ChangeKind::Wait => !has_left_one_out && bytes < max_bytes,
                ChangeKind::Release => host.outlives_its_caller(),
                ChangeKind::Renewal | ChangeKind::Tokens | ChangeKind::Other => true,
            };
            if !(may_join && change.join(draft)) {
                // An urgent change has the next turn in any case.
                has_left_one_out |= rank.can_wait;
                continue;
            }
            if change.kind().is_attempt() {
                bytes += encoded_len(&draft.record.holds.last());
            }
            guests.push(Arc::downgrade(change));
        }
        Guests(guests)
    }

    /// Returns whether any change is waiting, for the turn or as a guest.
    pub(crate) fn has_line(&self) -> bool {
        !locked(&self.waiting).changes.is_empty()
    }

    /// Reports that a read has found this nonce. The next write replaces it, so it must reach all waiting changes now.
    pub(crate) fn confirm(&self, nonce: &str) {
        for change in locked(&self.waiting).changes.values() {
            change.confirm(nonce);
        }
    }
}

/// The guests of one write.
pub(crate) struct Guests<V>(Vec<Weak<dyn Guest<V>>>);

impl<V> Guests<V> {
    pub(crate) fn none() -> Self {
        Self(Vec::new())
    }

    /// Reports whether the store has applied the write with this nonce.
    pub(crate) fn report(self, nonce: &str, is_applied: Result<bool, &Error>) {
        for guest in self.0.iter().filter_map(Weak::upgrade) {
            match is_applied {
                Ok(true) => guest.confirm(nonce),
                Ok(false) => guest.note_refusal(),
                Err(error) if error.has_no_effect() => guest.forget(nonce),
                Err(_) => {}
            }
        }
    }
}
