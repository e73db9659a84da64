//! Waits in the server's queue until the lock is granted.
//!
//! A release hands the lock to the first living waiter, and notifies its process in the same script. A notification can
//! get lost, so a waiter also asks once a second, and when the holder's lease is due to expire. After 16 hand-offs in a
//! row, a mutex stays free for a moment, for programs that don't use the queue.
//!
//! If a reset has removed the waiter's entry, it may have removed the holder too. The waiter then leaves a free lock
//! alone for a while, so that the holder can [write it back](super::hold).

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use pilotman_core::backend::{Attempt, BackendError, Budget, Effect, Grant, next_pause};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use super::hold;
use super::lock::{AcquireMode, QueueEntry, RedisLock, Reply};
use crate::common::kind::HolderKind;
use crate::common::pacing::{
    EXPIRY_DELAY, FOREIGN_HEAD_START, POLL_FIRST, POLL_LONGEST, QueuePoll, REFRESH_INTERVAL, RETRY_FIRST,
    RETRY_LONGEST, WAITER_STAGGER,
};
use crate::common::timeout::within;
use crate::failure;
use crate::lease::grant_deadline;
use crate::node::{Live, Node};

/// How long a waiter repeats failing requests. The engine handles longer outages.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// How long a waiter whose entry was lost leaves the lock to its holder. That holder may first have to give up on a
/// silent connection, and on a login to the old server.
const WRITE_BACK_TIME: Duration = Duration::from_secs(6);

/// What a waiter knows about its queue entry.
#[derive(Clone, Copy)]
enum Place {
    /// The server may lack the entry, and that means nothing.
    Unknown,
    /// The server had the entry after this many resets.
    Queued { resets: u64 },
    /// A reset has removed the entry.
    Lost { waits_until: Time },
}

/// The reason why a waiter woke up.
enum WakeReason {
    /// With this token.
    Granted(u64),
    /// The waiter must query the server.
    MustQuery,
}

/// Joins the queue and waits for the lock.
pub(crate) async fn wait(node: &Arc<Node>, lock: &RedisLock, attempt: &Attempt) -> Result<Grant> {
    let Some(entry) = lock.queue_entry(attempt, node.process()) else {
        return Err(Error::unsupported("an attempt that doesn't wait was put in the queue"));
    };
    let clock = node.environment()?.clock.clone();
    let registration = node.pushes.register(attempt.id);
    let longest_poll = attempt.spec.options.retry.unwrap_or(POLL_LONGEST).max(Duration::from_millis(1));
    let mut poll_interval = POLL_FIRST.min(longest_poll);
    // While requests fail: when the first of them was sent, and the pause before the next retry.
    let mut outage: Option<(Time, Duration)> = None;
    let mut has_seen_foreign = false;
    let mut queue_poll = QueuePoll::default();
    // Whether a queue entry or a hold may exist on the server.
    let mut may_have_state = false;
    let mut place = Place::Unknown;
    loop {
        let mut trust_check = None;
        if let Some(preparation) = node.prepare_acquire(lock.keys.slot) {
            trust_check = preparation.await.map_err(|error| error.with_effect(Effect::none_if(!may_have_state)))?;
        }
        let sent = clock.now();
        let resets = node.resets();
        let mode = match place {
            Place::Queued { .. } => AcquireMode::StillQueued(&entry),
            Place::Lost { waits_until } if sent < waits_until => AcquireMode::StillQueued(&entry),
            Place::Unknown | Place::Lost { .. } => AcquireMode::Queued(&entry),
        };
        let request = send_request(node, lock, attempt, mode);
        // If the server might already have our entry, also limit the time spent on reconnecting. After a timeout, the
        // reconnect continues in the background.
        let limit = node.operation_timeout().max(attempt.spec.operation_timeout());
        match if may_have_state { within(node, limit, request).await } else { request.await } {
            Ok((Reply::Granted { token, .. }, live)) => {
                if let Some(check) = trust_check {
                    Box::pin(node.ensure_still_trusted(check, &live)).await?;
                }
                node.confirm(&live).await?;
                return Ok(hold::grant(lock, token, sent, resets));
            }
            Ok((Reply::Contended { holder: HolderKind::Vanished, .. }, _)) => {
                node.environment()?.events.contended(attempt.id);
                outage = None;
                place = Box::pin(after_vanishing(node, lock, place)).await;
                if matches!(place, Place::Lost { .. }) {
                    Sleep::new(clock.clone(), POLL_LONGEST).await;
                }
            }
            Ok((Reply::Contended { left, position, holder, ticket }, live)) => {
                let has_foreign_holder = holder.is_foreign();
                node.environment()?.events.contended(attempt.id);
                outage = None;
                may_have_state = true;
                place = Place::Queued { resets };
                has_seen_foreign |= has_foreign_holder;
                let wake_at = if has_foreign_holder {
                    poll_interval = next_pause(node.random(), poll_interval, POLL_FIRST, longest_poll);
                    sent.after(left.map_or(poll_interval, |left| poll_interval.min(left + EXPIRY_DELAY)))
                } else {
                    poll_interval = POLL_FIRST.min(longest_poll);
                    let stagger = WAITER_STAGGER * u32::try_from(position).unwrap_or(u32::MAX).min(50);
                    let pause = queue_poll.next(node, position, longest_poll);
                    let refresh = sent.after((entry.initial_lease / 3).min(REFRESH_INTERVAL).min(pause));
                    left.map_or(refresh, |left| refresh.min(clock.now().after(left + EXPIRY_DELAY + stagger)))
                };
                let last_reply = LastReply { sent, ticket, has_seen_foreign };
                match wait_for_notification(node, &registration, &entry, last_reply, wake_at).await {
                    WakeReason::Granted(token) => {
                        node.confirm(&live).await?;
                        return Ok(Grant {
                            lease: Some(entry.initial_lease),
                            ..hold::grant(lock, token, sent, resets)
                        });
                    }
                    WakeReason::MustQuery => {}
                }
            }
            // Keep the queue entry across a quick restart or failover.
            Err(error) if error.is_retryable() => {
                may_have_state |= !error.has_no_effect();
                let (since, pause) = outage.unwrap_or((sent, RETRY_FIRST));
                // The engine must learn of a rejection, or the wait would time out as if it had waited behind a holder.
                if clock.now().since(since) >= RETRY_PERIOD || failure::is_rejection(&error) {
                    return Err(error.with_effect(Effect::none_if(!may_have_state)));
                }
                if error.has_no_effect() {
                    node.environment()?.events.request_failed(attempt.id);
                }
                logs::debug!(%error, lock.name = attempt.spec.target.name.as_str(), "asking again");
                outage = Some((since, (pause * 2).min(RETRY_LONGEST)));
                Sleep::new(clock.clone(), pause).await;
            }
            Err(error) if may_have_state => return Err(error.with_effect(Effect::Unknown)),
            Err(error) => return Err(error),
        }
    }
}

/// Decides what an entry means that has vanished. Without a reset, it has only expired or been evicted.
async fn after_vanishing(node: &Arc<Node>, lock: &RedisLock, place: Place) -> Place {
    let Place::Queued { resets } = place else { return place };
    if node.may_have_reset_since(lock.keys.slot, resets).await {
        Place::Lost { waits_until: node.now().after(WRITE_BACK_TIME) }
    } else {
        Place::Unknown
    }
}

/// The last reply that refused the lock.
#[derive(Clone, Copy)]
struct LastReply {
    /// The time at which the request was sent.
    sent: Time,
    /// The unique number of the waiter's queue entry, which a grant notification repeats.
    ticket: u64,
    has_seen_foreign: bool,
}

/// Acquires the lock or refreshes the queue entry, within the time limit for one request.
async fn send_request(
    node: &Arc<Node>,
    lock: &RedisLock,
    attempt: &Attempt,
    mode: AcquireMode<'_>,
) -> Result<(Reply, Arc<Live>)> {
    // Connecting has its own timeout.
    Box::pin(node.listen(lock.keys.slot, &lock.keys.channels)).await?;
    let sent = node.now();
    let limit = attempt.spec.operation_timeout();
    let limit = node.spec.response_timeout.map_or(limit, |configured| configured.min(limit));
    node.environment()?.events.asking(attempt.id);
    let reply = within(node, limit, lock.acquire(node, attempt, mode)).await;
    reply.inspect(|_| Budget::current().answered(sent))
}

/// Waits for a notification, or until the time `wake_at`.
async fn wait_for_notification(
    node: &Node,
    registration: &crate::push::Registration<'_>,
    entry: &QueueEntry,
    last_reply: LastReply,
    mut wake_at: Time,
) -> WakeReason {
    let Ok(environment) = node.environment() else { return WakeReason::MustQuery };
    let clock = &environment.clock;
    loop {
        let mail = {
            let mut timer = pin!(Sleep::until(clock.clone(), wake_at));
            let mut mail = pin!(registration.mail());
            std::future::poll_fn(|cx| match mail.as_mut().poll(cx) {
                Poll::Ready(mail) => Poll::Ready(Some(mail)),
                Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
            })
            .await
        };
        let Some(mail) = mail else { return WakeReason::MustQuery };
        // Notifications might have been lost, or a grant in this mail might be void, such as one from a former primary.
        if mail.must_query {
            return WakeReason::MustQuery;
        }
        // A grant for an earlier ticket may have expired. Only a grant for the last reply's ticket is known to be newer
        // than that reply.
        let granted = mail.granted.iter().find(|(ticket, _)| *ticket == last_reply.ticket);
        if let Some(&(_, token)) = granted {
            // A grant that is read after its deadline might have expired, so only a query can confirm it.
            if clock.now() < grant_deadline(last_reply.sent, entry.initial_lease) {
                return WakeReason::Granted(token);
            }
            return WakeReason::MustQuery;
        }
        if mail.free {
            if !last_reply.has_seen_foreign {
                return WakeReason::MustQuery;
            }
            let pause = FOREIGN_HEAD_START + Duration::from_nanos(node.random() % FOREIGN_HEAD_START.as_nanos() as u64);
            wake_at = wake_at.min(clock.now().after(pause));
        }
    }
}
