//! A *slot*: the open files and other state of one name, primitive and set of options, kept between attempts and holds.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::backend::{Attempt, AttemptId, FreeTurns, Grant, Holding, Outcome, Released};
use pilotman_core::unstable::logs;
use pilotman_core::{LockOptions, LossReason, Primitive, Result, Target};
use serde_json::json;

use crate::acquire::exclusive::ExclusiveFile;
use crate::acquire::read::Readers;
use crate::acquire::semaphore::Permits;
use crate::disk::byte_locks;
use crate::disk::lock_path::LockPath;
use crate::holding::hold::OpenFileHold;
use crate::holding::owner;
use crate::holding::token::Counter;
use crate::names::{self, BaseName};
use crate::order::gate::Gate;
use crate::order::queue::Queue;
use crate::order::turns::FreeTurnMarker;
use crate::shared::Shared;

#[derive(Debug)]
pub(crate) struct FileSlot {
    pub(crate) files: Files,
    /// `None` for readers, and on systems without queues.
    pub(crate) queue: Option<Queue>,
    counter: Counter,
    needs_token: bool,
    /// The directory of the files. With a path as the lock's name, it need not be the backend's.
    directory: PathBuf,
    has_safe_mount: AtomicBool,
}

/// The files of each primitive. A waiting writer locks (*closes*) the `gate` file to keep new readers out.
#[derive(Debug)]
#[cfg_attr(windows, allow(clippy::large_enum_variant, reason = "a slot is allocated once and never moved"))]
pub(crate) enum Files {
    Mutex(ExclusiveFile),
    Write { file: ExclusiveFile, gate: Gate },
    Read(Readers),
    Permit(Permits),
}

/// Returns the lock file of a target, or the directory of a semaphore.
pub(crate) fn lock_path(base: &BaseName, primitive: Primitive) -> Result<LockPath> {
    let name = match primitive {
        Primitive::Mutex => base.file.clone(),
        Primitive::Permit(_) => base.with_suffix(names::PERMITS),
        Primitive::Read | Primitive::Write | Primitive::UpgradeableRead => base.with_suffix(names::RW),
    };
    let mut lock_path = LockPath::new(&base.directory, name)?;
    lock_path.is_mutex = primitive == Primitive::Mutex;
    lock_path.is_user_chosen = base.is_user_path && lock_path.is_mutex;
    lock_path.may_be_foreign = base.is_user_path;
    Ok(lock_path)
}

impl FileSlot {
    pub(crate) fn new(shared: &Shared, target: &Target, options: &LockOptions) -> Result<Self> {
        let name = target.name.as_str();
        let base = names::for_target(&shared.options.directory, shared.options.names, target)?;
        let lock_path = lock_path(&base, target.primitive)?;
        let gate = |lock_path: &LockPath| lock_path.sibling(base.with_suffix(names::GATE));
        // A new lock file gets a note with the lock's name, unless the caller chose the path and so owns the file.
        let has_note = !base.is_user_path && !target.name.is_physical();
        let note = |kind: &str| has_note.then(|| format!("pilotman {kind}\n{}\n", json!(name)));
        let counter = Counter::new(lock_path.with_suffix(names::TOKEN)?);
        let max_holders = target.primitive.limit().filter(|_| byte_locks::IS_SUPPORTED);
        let queue = max_holders.map(|max_holders| Queue::new(&lock_path, max_holders)).transpose()?;
        let files = match target.primitive {
            Primitive::Mutex => {
                let schedule = FreeTurns::with_share(shared.options.leave_free)?;
                let marker = FreeTurnMarker::new(lock_path.with_suffix(names::FREE_TURN)?, schedule);
                Files::Mutex(ExclusiveFile::new(lock_path, note("mutex"), Some(marker)))
            }
            Primitive::Write => Files::Write {
                gate: Gate::new(gate(&lock_path)?),
                file: ExclusiveFile::new(lock_path, note("rw"), None),
            },
            Primitive::Read => {
                let gate = gate(&lock_path)?;
                Files::Read(Readers::new(lock_path, gate, note("rw")))
            }
            Primitive::Permit(permits) => Files::Permit(Permits::new(lock_path, permits.get(), note("permit"))),
            Primitive::UpgradeableRead => {
                return Err(pilotman_core::Error::unsupported("the file backend does not support upgradeable reads"));
            }
        };
        let has_safe_mount = AtomicBool::new(false);
        Ok(Self { files, queue, counter, needs_token: options.token, directory: base.directory, has_safe_mount })
    }

    /// Makes one attempt. `caller_will_wait` is true for the first attempt of a wait, and otherwise equals
    /// `attempt.waits`.
    pub(crate) fn try_acquire(&self, shared: &Shared, attempt: &Attempt, caller_will_wait: bool) -> Result<Outcome> {
        let mut outcome = self.try_lock(shared, attempt, caller_will_wait)?;
        if let Outcome::Granted(grant) = &mut outcome {
            let file_hold = grant.state.as_ref().and_then(|state| state.downcast_ref());
            match self.confirm(shared, attempt.id, file_hold) {
                Ok(token) => grant.token = token,
                Err(error) => {
                    self.release_hold(shared, attempt.id, file_hold)?;
                    return Err(error);
                }
            }
        }
        Ok(outcome)
    }

    /// The first half of an attempt: only locks the file. The caller must [confirm](Self::confirm) or
    /// [undo](Self::undo) a grant.
    pub(crate) fn try_lock(&self, shared: &Shared, attempt: &Attempt, caller_will_wait: bool) -> Result<Outcome> {
        if !self.has_safe_mount.load(Ordering::Relaxed) {
            shared.check_mount(&self.directory)?;
            self.has_safe_mount.store(true, Ordering::Relaxed);
        }
        // A waiter that can't open some of the permit files bypasses the queue, so that its queue ticket expires.
        // Otherwise its ticket would block later waiters, even when a permit that only they can open is free.
        let uses_queue =
            caller_will_wait && !matches!(&self.files, Files::Permit(permits) if permits.has_inaccessible_permits());
        if uses_queue && self.queue.as_ref().is_some_and(|queue| queue.has_earlier_waiter(shared, attempt)) {
            return Ok(Outcome::Contended { retry_after: None });
        }
        let no_retry = !attempt.waits;
        // `None`: contended. `Some(None)`: acquired a mutex or write lock, which needs no `OpenFileHold`.
        let hold = match &self.files {
            Files::Mutex(file) | Files::Write { file, .. } => {
                file.acquire(shared, attempt.id, no_retry, caller_will_wait)?.then_some(None)
            }
            Files::Read(readers) => readers.acquire(shared, no_retry)?.map(Some),
            Files::Permit(permits) => permits.acquire(shared, no_retry)?.map(Some),
        };
        let Some(hold) = hold else {
            let free_turn_left = match &self.files {
                Files::Mutex(file) => file.free_turn_marker.as_ref().and_then(FreeTurnMarker::remaining),
                _ => None,
            };
            return Ok(Outcome::Contended { retry_after: free_turn_left });
        };
        Ok(Outcome::Granted(Grant { state: hold.map(|hold| Box::new(hold) as _), ..Grant::default() }))
    }

    /// The second half of an attempt, which causes file events. Returns the hold's token. After an error, the caller
    /// must release the hold.
    pub(crate) fn confirm(&self, shared: &Shared, id: AttemptId, hold: Option<&OpenFileHold>) -> Result<Option<u64>> {
        // A writer that holds the lock no longer needs the gate. The next waiting writer can have it.
        self.open_gate(shared, id);
        let token = self.needs_token.then(|| self.counter.next(shared)).transpose()?;
        self.record_holder(shared, id, hold, token);
        Ok(token)
    }

    /// Reopens the gate if this attempt closed it, and wakes those that it kept out.
    pub(crate) fn open_gate(&self, shared: &Shared, id: AttemptId) {
        if let Files::Write { file, gate } = &self.files
            && gate.open(id)
        {
            file.wake(shared);
        }
    }

    /// Implements [`LeaveFree::is_left_free`](pilotman_core::backend::LeaveFree::is_left_free).
    pub(crate) fn is_left_free(&self) -> bool {
        matches!(&self.files, Files::Mutex(file) if file.is_left_free())
    }

    /// Returns the file that records the holder of a mutex, write lock or permit. Readers have none.
    fn holder_record(&self, hold: Option<&OpenFileHold>) -> Option<Result<LockPath>> {
        match (&self.files, hold) {
            (Files::Mutex(file) | Files::Write { file, .. }, _) => Some(file.lock_path.with_suffix(names::OWNER)),
            (Files::Permit(_), Some(hold)) => Some(hold.lock_path.with_suffix(names::OWNER)),
            (Files::Permit(_), None) | (Files::Read(_), _) => None,
        }
    }

    pub(crate) fn release(&self, shared: &Shared, hold: &Holding) -> Result<Released> {
        let id = hold.attempt.id;
        let file_hold = hold.state::<OpenFileHold>();
        self.clear_holder(shared, id, file_hold);
        let released = self.release_hold(shared, id, file_hold);
        if let (Ok(Released::Free { others_wait: true }), Some(queue)) = (&released, &self.queue) {
            queue.note_contention();
        }
        released
    }

    /// Writes the holder record. A failure doesn't end the hold.
    fn record_holder(&self, shared: &Shared, id: AttemptId, file_hold: Option<&OpenFileHold>, token: Option<u64>) {
        if shared.records_holders()
            && let Some(holder_record) = self.holder_record(file_hold)
            && let Err(error) = holder_record.and_then(|lock_path| owner::write(&lock_path, shared, id, token))
        {
            logs::warn!(%error, "the lock is held, but its holder can't be recorded");
        }
    }

    /// Clears the holder record. Call it before freeing the lock, or it could erase the next holder's record. A failure
    /// doesn't stop the release.
    fn clear_holder(&self, shared: &Shared, id: AttemptId, file_hold: Option<&OpenFileHold>) {
        if shared.records_holders()
            && let Some(holder_record) = self.holder_record(file_hold)
            && let Err(error) = holder_record.and_then(|lock_path| owner::clear(&lock_path, shared, id))
        {
            logs::warn!(%error, "can't clear the holder's record");
        }
    }

    fn release_hold(&self, shared: &Shared, id: AttemptId, file_hold: Option<&OpenFileHold>) -> Result<Released> {
        match (&self.files, file_hold) {
            (Files::Mutex(file) | Files::Write { file, .. }, _) => file.release(shared, id),
            (Files::Read(readers), Some(hold)) => readers.release(shared, hold),
            (Files::Permit(permits), Some(hold)) => permits.release(shared, hold),
            (Files::Read(_) | Files::Permit(_), None) => Ok(Released::Gone(LossReason::Gone)),
        }
    }

    /// Ends an unconfirmed hold without waking waiters.
    pub(crate) fn undo(&self, hold: &Holding) -> Result<()> {
        match (&self.files, hold.state::<OpenFileHold>()) {
            (Files::Mutex(file) | Files::Write { file, .. }, _) => file.undo(hold.attempt.id),
            (Files::Read(readers), Some(hold)) => readers.undo(hold),
            (Files::Permit(permits), Some(hold)) => permits.undo(hold),
            (Files::Read(_) | Files::Permit(_), None) => Ok(()),
        }
    }

    pub(crate) fn raise_token(&self, shared: &Shared, token: u64) -> Result<()> {
        self.counter.raise(shared, token)
    }

    /// Releases an attempt's hold and reopens the gate if the attempt closed it. Reads and permits need no action:
    /// dropping their [`OpenFileHold`] has already released them.
    pub(crate) fn abandon(&self, shared: &Shared, id: AttemptId) -> Result<()> {
        self.open_gate(shared, id);
        self.release_hold(shared, id, None).map(drop)
    }

    /// Creates a fencing token for a local hand-off.
    pub(crate) fn mint(&self, shared: &Shared, hold: &Holding) -> Result<u64> {
        let token = self.counter.next(shared)?;
        self.record_token(shared, hold, token);
        Ok(token)
    }

    /// Replaces the token in a hold's holder record.
    pub(crate) fn record_token(&self, shared: &Shared, hold: &Holding, token: u64) {
        // After a force release, the record belongs to the next holder.
        if shared.records_holders() && self.verify(hold).is_none() {
            self.record_holder(shared, hold.attempt.id, hold.state(), Some(token));
        }
    }

    /// Returns why the hold was lost, or `None` if it isn't known to be lost.
    pub(crate) fn verify(&self, hold: &Holding) -> Option<LossReason> {
        match (&self.files, hold.state::<OpenFileHold>()) {
            (Files::Mutex(file) | Files::Write { file, .. }, _) => file.verify(hold.attempt.id),
            (_, Some(file_hold)) => file_hold.verify(),
            (_, None) => None,
        }
    }

    /// Starts watching the hold for a loss.
    pub(crate) fn observe(&self, shared: &Shared, hold: &Holding) {
        match (&self.files, hold.state::<OpenFileHold>()) {
            (Files::Mutex(file) | Files::Write { file, .. }, _) => file.observe(shared, hold.attempt.id),
            (_, Some(file_hold)) => file_hold.observe(shared, hold.attempt.id),
            (_, None) => {}
        }
    }

    #[cfg(unix)]
    pub(crate) fn descriptor(&self, hold: &Holding) -> Option<std::sync::Arc<std::os::fd::OwnedFd>> {
        match (&self.files, hold.state::<OpenFileHold>()) {
            (Files::Mutex(file) | Files::Write { file, .. }, _) => file.descriptor(hold.attempt.id),
            (_, Some(file_hold)) => file_hold.descriptor(),
            (_, None) => None,
        }
    }
}
