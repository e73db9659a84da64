//! One attempt's lease and key, from the grant to the revoke.
//!
//! All reads are linearizable. The backend sends these requests:
//!
//! | for | reads | writes | new revisions |
//! |---|---|---|---|
//! | a free lock and its release | 1 | 3 | 2 |
//! | a release whose read is 100 ms late, in addition | 0 | 1 | 0 |
//! | a refused attempt | 0 | 3 | 0 |
//! | `try_acquire` on a semaphore that has holders, in addition | 0 | 1, or up to 4 in a race | 0 |
//! | a wait, in addition to those of a free lock | 1, and a watch | 1 | 1 |
//! | an hour of holding or waiting, with the default lease | 720, and 720 keep-alives | 0 | 0 |
//! | awaiting `lost()` | 1, and a watch | 0 | 0 |
//! | one write of a record | 1 | 1 | 1 |
//! | `list` | 1 for each 1 000 keys under the prefix | 0 | 0 |

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{Attempt, AttemptId, BackendError, Effect, within};
use pilotman_core::clock::Time;
use pilotman_core::{Error, LossReason, Result};

use crate::client::{Client, Cluster};
use crate::connection::Connection;
use crate::layout::{Lock, QueueKey, permits};
use crate::messages::{Condition, Delete, GrantLease, KeyValue, Keys, Operation, Range, Response, RevokeLease, Txn};
use crate::{failure, locked};

/// How often a single attempt may find the lock free, and yet be overtaken by a new key, before it takes a place in the
/// queue. Without a limit, a steady flow of keys could starve it.
const CONDITIONAL_WRITES: usize = 4;
/// How long a release waits for its read, beyond two round trips. The command exits 375 ms after its job.
const READ_PATIENCE: Duration = Duration::from_millis(100);

/// What the backend prepares for a lock.
pub(crate) struct Prepared {
    pub(crate) lock: Lock,
    /// The lease of each attempt that is neither granted nor undone.
    pub(crate) leases: Mutex<BTreeMap<AttemptId, i64>>,
}

fn client<'a>(cluster: &'a Cluster, attempt: &Attempt) -> Client<'a> {
    // However patient the caller is, a holder must leave a silent member well before its lease ends.
    let longest = attempt.spec.lease.map_or(Duration::MAX, |lease| lease / 3);
    Client { cluster, timeout: attempt.spec.operation_timeout().min(longest) }
}

/// Revokes a lease after `before`. If either fails, the next connection does it.
async fn revoke_after<T: Send>(
    client: Client<'_>,
    id: i64,
    before: impl Future<Output = Result<T>> + Send,
) -> Result<T> {
    let revoked = async {
        let output = before.await?;
        client.call_with_lease(RevokeLease { id }).await.map(|_| output)
    };
    let revoked = revoked.await;
    let mut unrevoked = locked(&client.cluster.unrevoked);
    if revoked.is_ok() {
        unrevoked.remove(&id)
    } else {
        unrevoked.insert(id)
    };
    revoked
}

/// Revokes the lease of an attempt that has no hold, if it has one. After that, none of its writes can succeed.
pub(crate) async fn undo(cluster: &Cluster, attempt: &Attempt) -> Result<()> {
    let leases = &attempt.spec.prepared::<Prepared>().leases;
    let Some(id) = locked(leases).get(&attempt.id).copied() else { return Ok(()) };
    revoke_after(client(cluster, attempt), id, async { Ok(()) }).await?;
    locked(leases).remove(&attempt.id);
    Ok(())
}

/// A holder or a waiter.
pub(crate) struct Contender {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) attempt: Attempt,
    lease: i64,
    pub(crate) key: String,
    /// The revisions at which the key was created and last written. Both are zero until it exists.
    created: AtomicI64,
    written: AtomicI64,
}

impl Contender {
    /// Gets a new lease. Also returns the time from which that is valid.
    pub(crate) async fn new(cluster: &Arc<Cluster>, attempt: &Attempt) -> Result<(Self, Time)> {
        undo(cluster, attempt).await?;
        let environment = cluster.environment();
        let Prepared { lock, leases } = attempt.spec.prepared();
        let seconds = attempt.spec.lease.unwrap_or_default().as_secs_f64().ceil() as i64;
        // A grant that arrives after its revoke creates the lease again, and a late write could then attach a key to
        // it. So no id is sent twice, and no key is written before the reply.
        let grant = |connection: Arc<Connection>| async move {
            let id = (environment.random.next() >> 1).max(1).cast_signed();
            let sent = environment.clock.now();
            locked(leases).insert(attempt.id, id);
            connection.call(GrantLease { seconds, id }).await.map(|_| (id, sent))
        };
        // A lease without a key blocks nobody, and expires.
        let (lease, sent) = client(cluster, attempt).request(grant).await.map_err(|error| {
            locked(leases).remove(&attempt.id);
            error.with_effect(Effect::None)
        })?;
        locked(leases).insert(attempt.id, lease);
        let cluster = cluster.clone();
        let attempt = attempt.clone();
        Ok((
            Self {
                cluster,
                attempt,
                lease,
                key: lock.key(lease),
                created: Default::default(),
                written: Default::default(),
            },
            sent,
        ))
    }

    pub(crate) fn client(&self) -> Client<'_> {
        client(&self.cluster, &self.attempt)
    }

    pub(crate) fn lock(&self) -> &Lock {
        &self.attempt.spec.prepared::<Prepared>().lock
    }

    /// Returns the fencing token: the revision of the last write.
    pub(crate) fn token(&self) -> u64 {
        self.written.load(Ordering::Relaxed).unsigned_abs()
    }

    /// Creates the key, or writes it again for a new token. Returns what `then_read` has at that revision, or `None` if
    /// the key or its lease is gone.
    pub(crate) async fn write(&self, then_read: Option<Range>) -> Result<Option<Vec<KeyValue>>> {
        loop {
            let write = Txn {
                // A late copy of this request then changes nothing.
                conditions: vec![Condition::written_at(&*self.key, self.written.load(Ordering::Relaxed))],
                then: [self.put()].into_iter().chain(then_read.clone().map(Operation::range)).collect(),
                otherwise: vec![Operation::read(Keys::one(&*self.key))],
            };
            let Some(result) = self.client().call_with_lease(write).await? else { return Ok(None) };
            if result.succeeded {
                self.note_write(result.header().revision, result.header().revision);
                return Ok(Some(result.into_keys()));
            }
            // An earlier copy succeeded, and its reply was lost.
            let Some(ours) = self.find_own(result.into_keys()) else { return Ok(None) };
            self.note_write(ours.create_revision, ours.mod_revision);
        }
    }

    /// Writes the key, and returns the rivals that are ahead of it at that revision.
    pub(crate) async fn ask(&self) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(keys) = self.write(Some(self.lock().read_rivals())).await? else { return Ok(None) };
        self.ahead_after_write(keys).map(Some)
    }

    /// Like [`Self::ahead`], for the keys that decide on a grant.
    fn ahead_after_write(&self, keys: Vec<KeyValue>) -> Result<Vec<Vec<u8>>> {
        // Rivals are recognized by their leases, so without those every lock would look free.
        if keys.iter().any(|found| self.is_own(found) && found.lease != self.lease) {
            return Err(Error::misconfigured("this server leaves out the leases when it lists keys")
                .with_advice("use a version of etcd that pilotman's documentation lists as tested"));
        }
        Ok(self.ahead(keys))
    }

    /// Creates the key if that acquires the lock, and returns whether it did, or `None` if the lease is gone.
    ///
    /// The key of a refused attempt would keep others out until its revoke, as a writer's does to new readers.
    pub(crate) async fn take_if_free(&self) -> Result<Option<bool>> {
        let lock = self.lock();
        let permits = permits(self.attempt.spec.target.primitive);
        let mut is_free = Condition::none_leased(lock.rivals());
        for _ in 0..CONDITIONAL_WRITES {
            let write = Txn {
                conditions: vec![Condition::written_at(&*self.key, 0), is_free],
                then: vec![self.put(), Operation::range(lock.read_rivals())],
                otherwise: vec![Operation::read(Keys::one(&*self.key)), Operation::range(lock.read_rivals())],
            };
            let Some(result) = self.client().call_with_lease(write).await? else { return Ok(None) };
            let revision = result.header().revision;
            if result.succeeded {
                self.note_write(revision, revision);
                return Ok(Some(self.ahead_after_write(result.into_keys())?.len() < permits));
            }
            let keys = result.into_keys();
            if keys.iter().any(|found| self.is_own(found)) {
                // An earlier copy succeeded, and its reply was lost.
                break;
            }
            let Some(spare) = permits.checked_sub(lock.queue(keys).len() + 1) else { return Ok(Some(false)) };
            // etcd can't compare a count. But each new rival takes a revision, so this leaves room for one more key.
            is_free = Condition::none_newer(lock.rivals(), revision + (spare as u64).cast_signed());
        }
        Ok(self.ask().await?.map(|ahead| ahead.len() < permits))
    }

    fn put(&self) -> Operation {
        Operation::put(&self.key, QueueKey::value(&self.attempt, self.cluster.environment()), self.lease)
    }

    fn is_own(&self, found: &KeyValue) -> bool {
        found.key == self.key.as_bytes()
    }

    fn note_write(&self, created: i64, written: i64) {
        if self.written.swap(written, Ordering::Relaxed) == 0 {
            self.created.store(created, Ordering::Relaxed);
        }
    }

    /// Finds this contender's key. One that was deleted and created again has lost its place, and doesn't count.
    fn find_own(&self, keys: Vec<KeyValue>) -> Option<KeyValue> {
        let created = self.created.load(Ordering::Relaxed);
        keys.into_iter().find(|found| found.lease == self.lease && [0, found.create_revision].contains(&created))
    }

    /// Returns the rivals among `keys` that are ahead of this contender, oldest first.
    pub(crate) fn ahead(&self, keys: Vec<KeyValue>) -> Vec<Vec<u8>> {
        let created = self.created.load(Ordering::Relaxed);
        let queue = self.lock().queue(keys).into_iter().map(|entry| entry.stored);
        queue.take_while(|stored| stored.create_revision < created).map(|stored| stored.key).collect()
    }

    /// Returns the Raft term in which a linearizable read found the key, or `None` if it is gone.
    pub(crate) async fn confirm(&self) -> Result<Option<u64>> {
        let found = self.client().read(Keys::one(&*self.key)).await?;
        let term = found.header().raft_term;
        Ok(self.find_own(found.keys).map(|_| term))
    }

    /// Renews the lease, and returns the time from which it is valid.
    ///
    /// An answer to a keep-alive proves little. A deposed leader of etcd 3.4 still gives one, and any member does after
    /// the key was deleted. So a later read must find the key, in the same term.
    pub(crate) async fn renew(&self) -> Result<Result<Time, LossReason>> {
        loop {
            let sent = self.cluster.environment().clock.now();
            let keep_alive = |connection: Arc<Connection>| async move { connection.keep_alive(self.lease).await };
            let renewed_in = self.client().request(keep_alive).await?;
            match (renewed_in, self.confirm().await?) {
                (Some(_), None) => return Ok(Err(LossReason::Gone)),
                (None, None) => return Ok(Err(LossReason::Expired)),
                (renewed_in, found_in) if renewed_in == found_in => return Ok(Ok(sent)),
                (None, Some(_)) => return Err(Error::unavailable("etcd has the lock's key, but not yet its lease")),
                // The leader has changed.
                _ => {}
            }
        }
    }

    /// Revokes the lease, which deletes the key. Returns whether the key still existed, which the revoke doesn't tell.
    pub(crate) async fn release(&self) -> Result<bool> {
        revoke_after(self.client(), self.lease, self.was_held()).await
    }

    /// Returns whether the key exists. If the member is slow to tell, deletes the key, because the process may exit
    /// before any answer.
    async fn was_held(&self) -> Result<bool> {
        let patience = READ_PATIENCE + self.cluster.round_trip() * 2;
        let mut read = pin!(self.confirm());
        if let Some(found) = within(&self.cluster.environment().clock, patience, &mut read).await {
            return Ok(found?.is_some());
        }
        tokio::select! {
            biased;
            // A late read that misses the key proves no loss, because it may have seen this deletion.
            Ok(Some(_)) = read => Ok(true),
            was_held = Box::pin(self.delete()) => was_held,
        }
    }

    /// Deletes the key. Returns `false` if somebody else had done that.
    async fn delete(&self) -> Result<bool> {
        let copies = &AtomicUsize::new(0);
        let delete = |connection: Arc<Connection>| async move {
            copies.fetch_add(1, Ordering::Relaxed);
            let answer = connection.call(Delete { key: self.key.clone().into() }).await;
            if answer.as_ref().is_err_and(failure::needs_new_login) {
                copies.fetch_sub(1, Ordering::Relaxed);
            }
            answer
        };
        // When a paused member resumes, it drops the requests of clients that have left. So another one is asked first.
        let elsewhere = async { delete(self.cluster.detour().await?).await.ok() };
        let client = self.client();
        let deleted = match within(&self.cluster.environment().clock, client.timeout / 3, elsewhere).await.flatten() {
            Some(deleted) => deleted,
            None => client.request(delete).await?,
        };
        // Another copy of the request may have deleted it.
        Ok(deleted.count > 0 || copies.load(Ordering::Relaxed) > 1)
    }
}
