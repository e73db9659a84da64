//! Lets a long line of readers share one hold. One by one, the line would move by one reader for each round trip, and
//! would never end if readers arrive faster than that.
//!
//! These are the rules:
//!
//! 1. Only readers whose calls began before the request was sent share its grant. Each of them could have sent that
//!    request itself, so none overtakes a writer. They come from one lock queue, so they have the same options.
//! 2. Readers are served one by one until more than [`SHORT_LINE`] wait in the whole process, on whatever names. So each
//!    reader of a small program has its own hold, and its own line in `status`.
//! 3. Each *sharer* has its own token. All wait in the lock queue until the tokens have arrived, so they can leave as
//!    usual. Those who get no token wait for the next grant. If the readers would time out before the tokens arrive,
//!    the first one gets the grant alone.
//! 4. All get their guards at the same time, and `hold_at_most` counts from then.
//! 5. The lease and its loss belong to the hold. The last sharer to leave releases it.
//! 6. A sharer that leaves before the last one learns from [a later request](super::checks) whether it was held.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::backend::TokenPolicy;
use crate::clock::Time;
use crate::engine::lock_queue::Waiter;
use crate::engine::queue::Ticketed;
use crate::engine::release::ReleaseProgress;
use crate::engine::{Hold, LockQueue, Ownership};
use crate::{Error, ErrorKind, Fencing, HoldState, Primitive, Release, Result, logs};

/// The longest line of readers that is served one by one.
pub const SHORT_LINE: usize = 8;
/// The most readers with tokens that share one hold. A renewal may have to wait behind their requests for tokens.
const MAX_TOKENS: usize = 256;
/// Tokens take at most this many round trips. On a store, they wait behind the next attempt.
const ROUND_TRIPS_FOR_TOKENS: u32 = 4;

/// Counts the readers in all lock queues of a process. The values guard no other data: a stale one only decides whether
/// one more grant is shared.
#[derive(Default)]
pub(crate) struct WaitingReaders {
    count: AtomicUsize,
    /// Stays set until nobody waits, or the end of a long line would again move by one reader for each round trip.
    is_line_long: AtomicBool,
}

impl WaitingReaders {
    pub(crate) fn add(&self) {
        if self.count.fetch_add(1, Ordering::Relaxed) >= SHORT_LINE {
            self.is_line_long.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn remove(&self) {
        if self.count.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.is_line_long.store(false, Ordering::Relaxed);
        }
    }
}

/// Gives the grant of a request that went out at `sent` to the `first` waiter, and to the readers that may share it.
pub(super) fn send_grant(first: Ticketed<Waiter>, mut ownership: Ownership, sent: Time) {
    let lock_queue = ownership.hold().lock_queue().clone();
    let is_line_long = lock_queue.engine.waiting_readers.is_line_long.load(Ordering::Relaxed);
    let Some(limit) = lock_queue.sharer_limit().filter(|_| is_line_long) else {
        return first.1.send(Ok(Some(ownership)));
    };

    let mut queue = lock_queue.queue();
    let others = queue.waiters().take(limit - 1).take_while(|waiter| waiter.since <= sent).count();
    let readers = std::iter::once(&first.1).chain(queue.waiters().take(others));
    let has_time = can_await_tokens(readers, &ownership, sent);
    if others == 0 || !has_time {
        drop(queue);
        return first.1.send(Ok(Some(ownership)));
    }
    let tickets = queue.set_aside(first, others);
    drop(queue);
    // The acquire task may no longer be needed.
    lock_queue.changed.notify_one();

    ownership.stop_hold_limit();
    match ownership.token() {
        Some(token) => SharedGrant { ownership: Some(ownership), tokens: vec![Some(token)], tickets }.mint_tokens(),
        None => SharedGrant { ownership: Some(ownership), tokens: vec![None; tickets.len()], tickets }.deliver(),
    }
}

impl LockQueue {
    /// Returns how many readers can share one hold, or `None` if holds can't be shared.
    pub(crate) fn sharer_limit(&self) -> Option<usize> {
        if self.spec.target.primitive != Primitive::Read {
            return None;
        }
        let shared_reads = self.engine.backend.extensions().shared_reads?;
        let options = &self.spec.options;
        let has_tokens = match TokenPolicy::of(options) {
            TokenPolicy::Required => true,
            TokenPolicy::IfFree => self.engine.capabilities.fencing == Fencing::Always,
            TokenPolicy::Declined => false,
        };
        if has_tokens { shared_reads.can_mint_several().then_some(MAX_TOKENS) } else { Some(usize::MAX) }
    }
}

/// Returns whether at least two of these readers have the time to wait for their tokens. Otherwise sharing serves no
/// more than the one reader who could have the grant at once.
fn can_await_tokens<'a>(readers: impl Iterator<Item = &'a Waiter>, ownership: &Ownership, sent: Time) -> bool {
    if ownership.token().is_none() {
        return true;
    }
    // The tokens take a little longer than the grant did, unless that has waited for a writer.
    let engine = ownership.hold().engine();
    let now = engine.clock.now();
    let tokens_arrive = now.after((now.since(sent) * 3 / 2).min(engine.pace.round_trip() * ROUND_TRIPS_FOR_TOKENS));
    readers.filter(|reader| reader.ends >= tokens_arrive).nth(1).is_some()
}

/// A grant on its way to its sharers. It reaches them even if its task ends early.
struct SharedGrant {
    /// `None` once it has been delivered.
    ownership: Option<Ownership>,
    /// The readers, which the lock queue has set aside.
    tickets: Vec<u64>,
    /// One element for each reader that can be served.
    tokens: Vec<Option<u64>>,
}

impl SharedGrant {
    /// Asks for the missing tokens in the background, and then delivers the grant.
    fn mint_tokens(mut self) {
        let Some(hold) = self.ownership.as_ref().map(|ownership| ownership.hold().clone()) else { return };
        let engine = hold.engine().clone();
        // Make `close` and the exit wait: if the readers leave in the meantime, the hold still has to be released.
        let delay = engine.delay(engine.delay_exit());
        let spawned = engine.spawn(async move {
            // Readers that get no token wait for the next grant.
            let tokens = mint_several(&hold, self.tickets.len() - 1).await.unwrap_or_default();
            self.tokens.extend(tokens.into_iter().map(Some));
            self.deliver();
            drop(delay);
        });
        if let Err(error) = spawned {
            logs::warn!(%error, "readers can't get their fencing tokens");
        }
    }

    fn deliver(&mut self) {
        let Some(ownership) = self.ownership.take() else { return };
        let hold = ownership.hold().clone();
        let lock_queue = hold.lock_queue();
        // The lease may have run out while the tokens were on their way.
        if hold.state(ownership.owner()).0 == HoldState::Lost {
            self.tokens.clear();
        }

        let mut readers = lock_queue.queue().take_set_aside(&self.tickets);
        for unserved in readers.split_off(self.tokens.len().min(readers.len())) {
            lock_queue.requeue(unserved);
        }
        distribute(ownership, readers.into_iter().map(|(_, reader)| reader).collect(), &self.tokens);
    }
}

/// Gives each reader a share of the hold, with its token. Without any reader, releases the hold.
fn distribute(ownership: Ownership, readers: Vec<Waiter>, tokens: &[Option<u64>]) {
    if readers.is_empty() {
        return;
    }
    let hold = ownership.hold().clone();
    // Count all sharers before waking the first. Otherwise that one could leave as the last, and release the hold.
    ownership.start_hold_limit();
    hold.lease.status().sharers = Some(Box::new(Sharers::new(ownership, readers.len())));
    for (index, (reader, token)) in readers.into_iter().zip(tokens).enumerate() {
        reader.send(Ok(Some(Ownership::share(hold.clone(), index, *token))));
    }
}

/// Gives a grant to readers that have not been waiting in the lock queue. Those that it serves leave `readers`, and
/// without an error that is at least one.
pub(crate) async fn share_with(readers: &mut Vec<Waiter>, mut ownership: Ownership) -> Result<()> {
    let hold = ownership.hold().clone();
    let count = readers.len().min(hold.lock_queue().sharer_limit().unwrap_or(1));
    if count == 1 {
        readers.remove(0).send(Ok(Some(ownership)));
        return Ok(());
    }

    ownership.stop_hold_limit();
    let mut tokens = vec![ownership.token()];
    let mut minted = Ok(());
    if ownership.token().is_none() {
        tokens.resize(count, None);
    } else {
        // Make `close` and the exit wait: if the readers leave in the meantime, the hold still has to be released.
        let _delay = hold.engine().delay(hold.engine().delay_exit());
        minted = mint_several(&hold, count - 1).await.map(|more| tokens.extend(more.into_iter().map(Some)));
    }
    if hold.state(ownership.owner()).0 == HoldState::Lost {
        return Err(Error::unavailable("the read lock was lost before its readers had their fencing tokens"));
    }
    distribute(ownership, readers.drain(..tokens.len().min(count)).collect(), &tokens);
    minted
}

impl Drop for SharedGrant {
    fn drop(&mut self) {
        self.deliver();
    }
}

/// Returns different tokens in rising order, so that they follow the order of the readers.
async fn mint_several(hold: &Arc<Hold>, count: usize) -> Result<Vec<u64>> {
    let engine = hold.engine();
    let shared_reads = engine.backend.extensions().shared_reads.ok_or_else(no_longer_shares)?;
    let request = shared_reads.mint_several(hold.holding(), count);
    let tokens = engine.with_timeout(&hold.lock_queue().spec, request).await;
    let mut tokens =
        tokens.inspect_err(|error| hold.report_failure(error, "readers failed to get their fencing tokens"))?;
    tokens.sort_unstable();
    tokens.dedup();
    Ok(tokens)
}

fn no_longer_shares() -> Error {
    Error::new(ErrorKind::Internal, "the backend no longer supports a hold that it has shared")
}

/// The readers that share a hold.
pub(crate) struct Sharers {
    /// The right to the hold itself, which the last sharer ends.
    ownership: Option<Ownership>,
    /// Whether each sharer has left before any loss. The handles of the others must go on reporting the loss.
    has_released: Vec<bool>,
    /// How many sharers have not left yet.
    remaining: usize,
    /// Whether any sharer has received its guard.
    had_holder: bool,
}

impl Sharers {
    fn new(ownership: Ownership, count: usize) -> Self {
        Self { ownership: Some(ownership), has_released: vec![false; count], remaining: count, had_holder: false }
    }

    pub(super) fn has_released(&self, index: usize) -> bool {
        self.has_released[index]
    }
}

/// A sharer that ends its share.
pub(super) struct Departure {
    pub(super) index: usize,
    pub(super) is_received: bool,
    /// Whether the sharer awaits the result. A dropped guard needs no check.
    pub(super) is_awaited: bool,
}

impl Hold {
    /// Ends a share of this hold.
    pub(super) fn leave(self: &Arc<Self>, departure: Departure) -> ReleaseProgress {
        let mut status = self.lease.status();
        let loss = status.loss.clone();
        let sharers = status.sharers.as_mut().expect("a hold with shares has sharers");
        sharers.has_released[departure.index] = loss.is_none();
        sharers.had_holder |= departure.is_received;
        sharers.remaining -= 1;

        if let Some(ownership) = sharers.ownership.take_if(|_| sharers.remaining == 0) {
            let had_holder = sharers.had_holder;
            drop(status);
            return ownership.end_after_sharers(had_holder);
        }
        if loss.is_some() || !departure.is_awaited {
            return ReleaseProgress::Done(Ok(loss.map_or(Release::Released, Release::AlreadyLost)));
        }

        let result = status.add_former_owner();
        self.schedule_check(status);
        result
    }
}
