//! Notifications from servers: a lock was granted, left free or force-released.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};

use arrayvec::ArrayString;
use pilotman_core::backend::AttemptId;
use pilotman_core::unstable::lock;
use redis::{PushInfo, PushKind, Value};
use tokio::sync::Notify;

/// Routes notifications to waiters by attempt.
#[derive(Default)]
pub(crate) struct Pushes {
    mailboxes: Mutex<HashMap<AttemptId, Arc<Mailbox>>>,
    on_lost: OnceLock<OnLost>,
}

/// A callback for force-released holds.
type OnLost = Box<dyn Fn(AttemptId) + Send + Sync>;

/// The inbox of one waiter.
#[derive(Default)]
pub(crate) struct Mailbox {
    mail: Mutex<Mail>,
    arrived: Notify,
}

/// The notifications that a waiter hasn't read yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Mail {
    /// The grants, as `(ticket, fencing token)`. The ticket identifies the queue entry that was granted.
    pub(crate) granted: Vec<(u64, u64)>,
    /// The lock was left free.
    pub(crate) free: bool,
    /// A quarantined node granted the lock.
    pub(crate) quarantined: bool,
    /// A notification may have been lost, so the waiter must query the server.
    pub(crate) must_query: bool,
}

/// A waiter's registration, which ends on drop.
pub(crate) struct Registration<'a> {
    pushes: &'a Pushes,
    id: AttemptId,
    mailbox: Arc<Mailbox>,
}

impl Pushes {
    pub(crate) fn set_loss_callback(&self, on_lost: impl Fn(AttemptId) + Send + Sync + 'static) {
        // A backend belongs to one engine, so later calls are ignored.
        let _ = self.on_lost.set(Box::new(on_lost));
    }

    pub(crate) fn register(&self, id: AttemptId) -> Registration<'_> {
        let mailbox = Arc::<Mailbox>::default();
        lock(&self.mailboxes).insert(id, mailbox.clone());
        Registration { pushes: self, id, mailbox }
    }

    fn deliver(&self, id: AttemptId, put: impl FnOnce(&mut Mail)) {
        // Ignore mail for a waiter that is gone: it has already released any grant, or will do so.
        let Some(mailbox) = lock(&self.mailboxes).get(&id).cloned() else { return };
        put(&mut lock(&mailbox.mail));
        mailbox.arrived.notify_one();
    }

    /// Makes all waiters query the server, because notifications may have been lost.
    pub(crate) fn wake_all(&self) {
        let all: Vec<_> = lock(&self.mailboxes).values().cloned().collect();
        for mailbox in all {
            lock(&mailbox.mail).must_query = true;
            mailbox.arrived.notify_one();
        }
    }

    /// Handles a push message. Its content is untrusted, because other clients can publish anything.
    pub(crate) fn handle(&self, push: &PushInfo) {
        match push.kind {
            PushKind::Message | PushKind::SMessage => {}
            _ => return,
        }
        let Some(Value::BulkString(text)) = push.data.last() else { return };
        let Ok(text) = std::str::from_utf8(text) else { return };
        let mut words = text.split(' ');
        let (Some(kind), Some(id)) = (words.next(), words.next().and_then(parse_id)) else { return };
        let mut number = || words.next()?.parse::<u64>().ok();
        match kind {
            "granted" => {
                if let (Some(ticket), Some(token)) = (number(), number()) {
                    self.deliver(id, |mail| mail.granted.push((ticket, token)));
                }
            }
            // The node is quarantined, so its grant doesn't count.
            "aside" => self.deliver(id, |mail| mail.quarantined = true),
            "free" => self.deliver(id, |mail| mail.free = true),
            "lost" => {
                if let Some(on_lost) = self.on_lost.get() {
                    on_lost(id);
                }
                // The waiter's mailbox may still contain the grant for this hold, which is no longer valid.
                self.deliver(id, |mail| mail.must_query = true);
            }
            _ => {}
        }
    }
}

pub(crate) const ID_PREFIX: &str = "pm:";
pub(crate) const QUORUM_ID_PREFIX: &str = "pq:";

/// The name under which a hold is stored. It has room for a mode, a prefix and the attempt's id.
pub(crate) type HoldId = ArrayString<40>;

/// Returns the name of a hold on a lock that can have several holders.
pub(crate) fn with_mode(mode: char, id: &HoldId) -> HoldId {
    let mut text = HoldId::new();
    text.push(mode);
    text.push(':');
    text.push_str(id);
    text
}

/// Formats an attempt id for the scripts.
pub(crate) fn format_id(id: AttemptId) -> HoldId {
    with_prefix(ID_PREFIX, id)
}

/// Formats an attempt id for the quorum scripts. Single-node clients treat it as another program's id.
pub(crate) fn format_quorum_id(id: AttemptId) -> HoldId {
    with_prefix(QUORUM_ID_PREFIX, id)
}

/// Equals `format!("{prefix}{id}")`, which would be a twentieth of the work of a request.
fn with_prefix(prefix: &str, id: AttemptId) -> HoldId {
    let digit = |nibble: u8| nibble + if nibble < 10 { b'0' } else { b'a' - 10 };
    let digits = id.0.to_be_bytes().map(|byte| [digit(byte >> 4), digit(byte & 15)]);
    let mut text = HoldId::new();
    text.push_str(prefix);
    text.push_str(str::from_utf8(digits.as_flattened()).expect("hex digits are ASCII"));
    text
}

/// Parses an attempt id from a script.
pub(crate) fn parse_id(text: &str) -> Option<AttemptId> {
    let digits = text.strip_prefix("pm:").or_else(|| text.strip_prefix("pq:"))?;
    (digits.len() == 32).then(|| u128::from_str_radix(digits, 16).ok().map(AttemptId))?
}

impl Registration<'_> {
    /// Waits for notifications and takes them. Cancel safe: unread notifications stay in the mailbox.
    pub(crate) async fn mail(&self) -> Mail {
        loop {
            let mail = std::mem::take(&mut *lock(&self.mailbox.mail));
            if mail != Mail::default() {
                return mail;
            }
            self.mailbox.arrived.notified().await;
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        lock(&self.pushes.mailboxes).remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(text: &[u8]) -> PushInfo {
        let data = vec![Value::BulkString(b"channel".to_vec()), Value::BulkString(text.to_vec())];
        PushInfo { kind: PushKind::Message, data }
    }

    #[tokio::test]
    async fn notification_reaches_its_waiter() {
        let pushes = Pushes::default();
        let one = pushes.register(AttemptId(1));
        let other = pushes.register(AttemptId(2));
        pushes.handle(&message(format!("granted {} 7 8", format_id(AttemptId(1))).as_bytes()));
        pushes.handle(&message(format!("free {} 9", format_id(AttemptId(2))).as_bytes()));
        assert_eq!(one.mail().await, Mail { granted: vec![(7, 8)], ..Mail::default() });
        assert_eq!(other.mail().await, Mail { free: true, ..Mail::default() });
        pushes.wake_all();
        assert!(one.mail().await.must_query && other.mail().await.must_query);
        drop(one);
        assert_eq!(lock(&pushes.mailboxes).len(), 1);
    }

    proptest! {
        #[test]
        fn ids_have_32_hex_digits(bits in any::<u128>(), shift in 0..128u32) {
            prop_assert_eq!(format_id(AttemptId(bits >> shift)).to_string(), format!("pm:{:032x}", bits >> shift));
        }

        #[test]
        fn arbitrary_messages_are_harmless(text in prop_oneof![any::<Vec<u8>>(), "(granted|free|lost) (pm:[0-9a-f]{31,33}|x) [0-9 -]{0,25}".prop_map(String::into_bytes)]) {
            let pushes = Pushes::default();
            let _waiter = pushes.register(AttemptId(1));
            pushes.handle(&message(&text));
        }
    }
}
