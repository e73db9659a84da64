//! Session state that is shared between threads.

use std::collections::VecDeque;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::wire::packet::Message;

/// An event for the thread that executes requests.
#[derive(Debug)]
pub(crate) enum Item {
    Request(Message),
    /// An attention (a cancel request), with its serial number.
    Attention(u64),
    /// The client disconnected or sent invalid TDS.
    End,
    Killed,
}

/// The cause of an interrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interrupt {
    /// The client cancelled its request.
    Attention,
    /// The client disconnected or sent invalid TDS.
    Gone,
    Killed,
}

/// The activity that other sessions can see.
#[derive(Debug, Clone)]
pub(crate) struct Activity {
    pub(crate) database: String,
    /// Whether the session is executing a request.
    pub(crate) running: bool,
    /// `@@TRANCOUNT`.
    pub(crate) transactions: u32,
    pub(crate) idle_since: Instant,
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: i32,
    /// The login time, measured from the Unix epoch.
    pub(crate) login_time: Duration,
    pub(crate) login: String,
    pub(crate) host: String,
    pub(crate) program: String,
    pub(crate) client: SocketAddr,
    pub(crate) encrypted: bool,
    /// Wakes the session from a wait, such as a wait for a lock. Used with the mutex of the lock table.
    pub(crate) woken: Condvar,
    stream: TcpStream,
    activity: Mutex<Activity>,
    /// How many attentions have arrived.
    attentions: AtomicU64,
    /// How many attentions have been acknowledged.
    acknowledged: AtomicU64,
    /// Whether the client disconnected or sent invalid TDS.
    gone: AtomicBool,
    killed: AtomicBool,
    inbox: Mutex<VecDeque<Item>>,
    /// Signals a new item in the inbox.
    arrived: Condvar,
}

/// The login details of a session.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) login: String,
    pub(crate) host: String,
    pub(crate) program: String,
    pub(crate) database: String,
    pub(crate) encrypted: bool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Session {
    pub(crate) fn new(id: i32, identity: Identity, stream: TcpStream, client: SocketAddr) -> Self {
        let activity =
            Activity { database: identity.database, running: false, transactions: 0, idle_since: Instant::now() };
        Self {
            id,
            login_time: UNIX_EPOCH.elapsed().unwrap_or_default(),
            login: identity.login,
            host: identity.host,
            program: identity.program,
            client,
            encrypted: identity.encrypted,
            woken: Condvar::new(),
            stream,
            activity: Mutex::new(activity),
            attentions: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            gone: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            inbox: Mutex::default(),
            arrived: Condvar::new(),
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        locked(&self.activity).clone()
    }

    pub(crate) fn update_activity(&self, change: impl FnOnce(&mut Activity)) {
        change(&mut locked(&self.activity));
    }

    /// Returns the pending interrupt, if any.
    pub(crate) fn interrupted(&self) -> Option<Interrupt> {
        if self.killed.load(Ordering::SeqCst) {
            Some(Interrupt::Killed)
        } else if self.gone.load(Ordering::SeqCst) {
            Some(Interrupt::Gone)
        } else if self.attention_pending() {
            Some(Interrupt::Attention)
        } else {
            None
        }
    }

    pub(crate) fn attention_pending(&self) -> bool {
        self.attentions.load(Ordering::SeqCst) > self.acknowledged.load(Ordering::SeqCst)
    }

    /// Marks all attentions so far as acknowledged.
    pub(crate) fn mark_attentions_acknowledged(&self) {
        self.acknowledged.store(self.attentions.load(Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Returns whether the attention with this serial number was acknowledged.
    pub(crate) fn is_attention_acknowledged(&self, attention: u64) -> bool {
        self.acknowledged.load(Ordering::SeqCst) >= attention
    }

    /// Queues an item. If the session might be waiting for a lock, the caller must also wake the session.
    pub(crate) fn post(&self, item: Item) {
        // A waiting thread holds the inbox's mutex between its check and its wait, so it can't miss this change.
        let mut inbox = locked(&self.inbox);
        match item {
            Item::End => self.gone.store(true, Ordering::SeqCst),
            Item::Killed => self.killed.store(true, Ordering::SeqCst),
            Item::Request(_) | Item::Attention(_) => {}
        }
        inbox.push_back(item);
        drop(inbox);
        self.arrived.notify_all();
    }

    /// Queues an attention (a cancel request).
    pub(crate) fn post_attention(&self) {
        let mut inbox = locked(&self.inbox);
        let number = self.attentions.fetch_add(1, Ordering::SeqCst) + 1;
        inbox.push_back(Item::Attention(number));
        drop(inbox);
        self.arrived.notify_all();
    }

    /// Waits for the next item. After a kill or a disconnect, queued requests are ignored.
    pub(crate) fn next(&self) -> Item {
        let mut inbox = locked(&self.inbox);
        loop {
            if self.killed.load(Ordering::SeqCst) {
                return Item::Killed;
            }
            if self.gone.load(Ordering::SeqCst) {
                return Item::End;
            }
            if let Some(item) = inbox.pop_front() {
                return item;
            }
            inbox = self.arrived.wait(inbox).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Waits for an attention, a disconnect or a kill.
    pub(crate) fn wait_for_interrupt(&self) -> Interrupt {
        let mut inbox = locked(&self.inbox);
        loop {
            if let Some(interrupt) = self.interrupted() {
                return interrupt;
            }
            inbox = self.arrived.wait(inbox).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Waits until the client is gone, or the session was killed.
    pub(crate) fn wait_for_end(&self) {
        let mut inbox = locked(&self.inbox);
        while !matches!(self.interrupted(), Some(Interrupt::Gone | Interrupt::Killed)) {
            inbox = self.arrived.wait(inbox).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Ends the connection.
    pub(crate) fn disconnect(&self) {
        // The socket may already be closed.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}
