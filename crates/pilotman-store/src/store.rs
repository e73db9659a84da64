//! What a store must offer.

use std::fmt;
use std::time::{Duration, SystemTime};

use pilotman_core::backend::{BoxFuture, Environment, Finding, Page, Purpose};
use pilotman_core::{Error, Name, Result};

use crate::{Batches, Settings};

/// One page of a [listing](Store::list): the keys, and what each holds.
pub type KeyPage<V> = Page<(String, Snapshot<V>)>;

/// A place that keeps small texts under keys, and replaces one only if it is unchanged.
///
/// A store follows these rules:
///
/// - **Each key is linearizable.** Of several puts that expect the same version, at most one succeeds, and a get sees
///   every put that has completed.
/// - **A call sends its request once.** Turn off the retries of the client library. The protocol retries and sets the
///   time limits, and may drop a future at any point.
/// - **Only a failed condition is a [conflict](PutOutcome::Conflict).** Throttling, an error of the server and a broken
///   connection are [`Error::unavailable`].
/// - **Every time comes from the store's clock**, never from a client's.
///
/// The first five methods are required. The others are optional.
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Identifies one write of a key, such as an ETag. It may also carry whatever else the next put needs.
    type Version: Clone + Send + Sync + 'static;

    /// Returns the settings. The protocol calls this once, before any other method.
    fn settings(&self) -> Settings;

    /// Returns the key of a lock. Different names and families must get different keys. Does no I/O.
    ///
    /// # Errors
    ///
    /// `InvalidName` if the store can't hold the name.
    fn key(&self, name: &Name, family: Family) -> Result<String>;

    /// Reads a key.
    fn get(&self, key: &str) -> impl Future<Output = Result<Snapshot<Self::Version>>> + Send;

    /// Writes a key if its version is the expected one.
    fn put(
        &self,
        key: &str,
        put: Put<'_, Self::Version>,
    ) -> impl Future<Output = Result<PutOutcome<Self::Version>>> + Send;

    /// Reads one page of the keys that may be locks: the one that has this cursor, or the first. A store that has no
    /// pages returns all keys, and no cursor for a next page.
    ///
    /// The `filter` only saves work. A store may leave out the keys whose texts fail it, or ignore it.
    fn list(
        &self,
        cursor: Option<String>,
        filter: Option<TextFilter>,
    ) -> impl Future<Output = Result<KeyPage<Self::Version>>> + Send;

    /// Receives the clock and the program's labels, once, before any request.
    fn start(&self, environment: &Environment) {
        let _ = environment;
    }

    /// Returns the setup that remains for this purpose, such as connecting, or `None` if there is none. The future must
    /// enforce its own time limit.
    ///
    /// The protocol asks for [`Purpose::Read`] before its first request, until that has succeeded once. It then asks for
    /// [`Purpose::Hold`] before each attempt, so that answer must be cheap.
    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        let _ = purpose;
        None
    }

    /// Closes the store's connections.
    fn close(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Waits until a key no longer has the version `seen`, and returns its next state or a later one. It may also
    /// return early, with `None`; the protocol then reads the key.
    fn changed(
        &self,
        key: &str,
        seen: &Self::Version,
    ) -> impl Future<Output = Result<Option<Object<Self::Version>>>> + Send {
        let _ = (key, seen);
        std::future::pending()
    }

    /// Deletes a key if it has the version `expected`, and returns whether it did. Implement this only if the store
    /// checks the condition atomically. Then set [`Settings::can_delete`].
    fn delete(&self, key: &str, expected: &Self::Version) -> impl Future<Output = Result<bool>> + Send {
        let _ = (key, expected);
        async { Err(Error::unsupported("this store has no conditional delete")) }
    }

    /// Like [`get`](Self::get), but may show an old version, or one that a failover undoes. The time must be current.
    /// The protocol uses it only to prepare a put, and only with [`Settings::can_peek`].
    fn peek(&self, key: &str) -> impl Future<Output = Result<Snapshot<Self::Version>>> + Send {
        self.get(key)
    }

    /// Returns the store's requests for several keys at once. By default, it has none.
    fn batches(&self) -> Batches<'_, Self::Version> {
        Batches::default()
    }

    /// Returns whether any member of the cluster answers, even without a leader. Needs [`Settings::failover`].
    fn any_member_answers(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Announces that the current call is about to send requests, until the returned value is dropped.
    fn expect_requests(&self) -> Option<Box<dyn Send + Sync>> {
        None
    }

    /// Waits until the program's pool has lent a connection for the [expected](Self::expect_requests) requests.
    fn has_connection(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns a text that is equal for two stores exactly if they hold the same keys, such as the endpoint and the
    /// bucket. It must contain no secret. Nested calls of the command use it to recognize their locks.
    fn identity(&self) -> Option<String> {
        None
    }

    /// Fails if the store is known to give two holders. Only attempts ask, so locks can still be read and released.
    fn check_exclusion(&self) -> Result<()> {
        Ok(())
    }

    /// Replaces the advice for a request that got no answer in time.
    fn advice_on_silence(&self) -> Option<&'static str> {
        None
    }

    /// Returns why a check must leave `key` alone, although other locks may work.
    fn reason_to_skip(&self, _key: &str) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Returns what the store has noticed so far, for the command, which reads no logs. Does no I/O.
    fn warnings(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Checks the store's own settings and permissions. The protocol adds a test of conditional writes.
    fn diagnose(&self) -> impl Future<Output = Result<Vec<Finding>>> + Send {
        async { Ok(Vec::new()) }
    }
}

/// The locks that exclude each other under one name. Each family has its own key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Family {
    /// A mutex, and the election or job that uses it.
    Mutex,
    /// A reader-writer lock.
    RwLock,
    /// A semaphore.
    Semaphore,
}

impl Family {
    /// Returns the stable name for use in keys: `mutex`, `rw` or `semaphore`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Mutex => "mutex",
            Self::RwLock => "rw",
            Self::Semaphore => "semaphore",
        }
    }
}

/// A condition on a key's text that a server can check.
#[derive(Debug, Clone, Copy)]
pub enum TextFilter {
    /// The text has this part.
    Contains(&'static str),
    /// The text doesn't have this part.
    Lacks(&'static str),
}

/// The answer to a get.
#[derive(Debug, Clone)]
pub struct Snapshot<V> {
    /// What the key holds, or `None` if it doesn't exist.
    pub object: Option<Object<V>>,
    /// A time that the store's clock showed during the request. It must not be later than the read.
    pub now: SystemTime,
}

/// What a key holds.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Object<V> {
    /// The text of the last put. Empty if another program created the key as a lock of its own.
    pub body: String,
    /// Its version.
    pub version: V,
    /// When the store applied the last write. Without it, a single attempt never takes over from a dead holder.
    pub written: Option<SystemTime>,
    /// The hold of a program that shares the lock by its own protocol.
    pub foreign: Option<ForeignHold>,
}

impl<V> Object<V> {
    /// Creates an object without a foreign hold.
    pub fn new(body: String, version: V, written: Option<SystemTime>) -> Self {
        Self { body, version, written, foreign: None }
    }
}

/// A hold on a mutex by another program, such as client-go on a Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignHold {
    /// Who holds the lock.
    pub owner: String,
    /// How long the hold lasts unless it is renewed.
    pub lease: Duration,
    /// A text that changes with each renewal.
    pub renewal: String,
}

/// A conditional write.
#[derive(Debug)]
#[non_exhaustive]
pub struct Put<'a, V> {
    /// The new text: JSON of at most 256 kB, which differs from every earlier one.
    pub body: &'a str,
    /// The version that the key must have. `None` means that the key must not exist.
    pub expected: Option<&'a V>,
    /// The holder of a mutex after this write, for a store that shows it to other programs.
    pub holder: Option<ShownHold<'a>>,
    /// Whether the [foreign hold](Object::foreign) must stay as it is. Otherwise `holder` replaces it.
    pub keeps_foreign: bool,
}

/// A hold as other programs should see it.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ShownHold<'a> {
    /// Describes the process, such as `pid 4711 on web-1`.
    pub owner: &'a str,
    /// Differs from hold to hold. It is no secret.
    pub id: &'a str,
    /// How long the hold lasts unless it is renewed.
    pub lease: Duration,
    /// Whether this write starts or renews the lease.
    pub renews: bool,
}

/// The answer to a put.
#[derive(Debug, Clone)]
pub enum PutOutcome<V> {
    /// The key has the new text.
    Written {
        /// The new version.
        version: V,
        /// When the store applied the write, or its time when it answered.
        time: Option<SystemTime>,
    },
    /// The key doesn't have the expected version.
    Conflict,
}
