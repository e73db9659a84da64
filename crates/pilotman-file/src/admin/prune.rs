//! Removes the files of unused locks.
//!
//! Files are removed only while nobody else can hold their lock, and the lock file goes last. Every release of pilotman
//! checks after locking that the file still has a name, and otherwise starts over with a new one.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use pilotman_core::backend::{BackendError, Effect, Leftover};
use pilotman_core::unstable::{is_job_record_needed, logs};
use pilotman_core::{Error, NameRule, Primitive, Result};

use crate::admin::holders::Holders;
use crate::admin::inspect::stored_name;
use crate::disk::byte_locks;
use crate::disk::directory::{self, entries};
use crate::disk::failure::{failed, skip_unusable};
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};
use crate::names::{self, ELECTION, FREE_TURN, GATE, JOB, OWNER, RW, TOKEN};
use crate::order::queue::Queue;
use crate::records::read_record_file;
use crate::shared::Shared;

/// The file that keeps two prunes apart. Otherwise the slower one could remove a new lock file in place of an old one.
const PRUNE_LOCK: &str = ".pilotman-prune";

/// Prunes the mutexes and reader-writer locks of the directory. A semaphore stays, because its directory can't be
/// removed in one step.
pub(crate) fn prune(shared: &Shared, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
    let directory = &shared.options.directory;
    let Some(handle) = directory::open(directory, shared.trust)? else { return Ok(Vec::new()) };
    let prune_lock = LockPath::new(directory, PRUNE_LOCK.into())?;
    let guard = (!is_dry_run).then(|| exclude_other_prunes(shared, &prune_lock));
    let guard = match guard {
        Some(Err(error)) if !is_out_of_space(&error) => return Err(error),
        guard => guard,
    };
    let files = entries(directory)?;
    let lock_files: BTreeSet<&str> = files.iter().filter_map(|file| lock_file_of(shared, file.to_str()?)).collect();
    let prune = Prune { shared, directory: &handle, holders: Holders::read(shared, None), older_than, is_dry_run };
    let mut leftovers = Vec::new();
    let guard = match guard {
        Some(Err(error)) => Some(prune.make_room(&prune_lock, &lock_files, &mut leftovers)?.ok_or(error)?),
        guard => guard.transpose()?,
    };
    for file in lock_files {
        let removed = prune.lock(file)?;
        shared.report_pruned(removed.len());
        leftovers.extend(removed);
    }
    if let Some(guard) = guard
        && let Err(error) = sys::remove_locked(guard.fd(), &handle, &prune_lock.name)
    {
        logs::debug!(%error, "an interrupted prune of another user left its file");
    }
    Ok(leftovers)
}

fn exclude_other_prunes(shared: &Shared, path: &LockPath) -> Result<LockFile> {
    let file = open::open_or_create(path, shared.trust, Access::Lock, None)?;
    if lock_in_place(&file, path, LockMode::Exclusive)? {
        Ok(file)
    } else {
        Err(Error::rejected(format!("another process is pruning {}", path.directory.display()))
            .with_advice("try again when it has finished"))
    }
}

fn is_out_of_space(error: &Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

fn lock_in_place(file: &LockFile, path: &LockPath, mode: LockMode) -> Result<bool> {
    let locked = file.try_lock(mode).and_then(|is_locked| Ok(is_locked && file.is_at(&path.raw)?));
    locked.map_err(|errno| failed("can't lock", &path.path, errno))
}

/// Returns whether this backend derives such a file name from a lock's name. Other lock files belong to the user.
fn is_mapped(shared: &Shared, lock_file: &str) -> bool {
    shared.options.names != NameRule::Exact && names::is_mapped(lock_file.strip_suffix(RW).unwrap_or(lock_file))
}

/// Returns the name of the lock file that `file` belongs to, if it may be a leftover.
fn lock_file_of<'a>(shared: &Shared, file: &'a str) -> Option<&'a str> {
    let without = |suffixes: [&str; 2]| suffixes.into_iter().find_map(|suffix| file.strip_suffix(suffix));
    let lock_file = Some(without([OWNER, FREE_TURN]).unwrap_or(file)).filter(|file| is_mapped(shared, file));
    without([JOB, ELECTION]).or(lock_file).filter(|file| !file.is_empty())
}

struct Prune<'a> {
    shared: &'a Shared,
    directory: &'a sys::Handle,
    holders: Holders<'a>,
    older_than: Duration,
    is_dry_run: bool,
}

/// The files of one lock.
struct Files {
    lock: LockPath,
    records: Vec<LockPath>,
    /// Tells when the lock was used, but is never removed.
    counter: LockPath,
    owner: LockPath,
    queue: LockPath,
    /// The gate of a reader-writer lock, or the free-turn marker of a mutex.
    turn: LockPath,
    is_rw_lock: bool,
}

impl Files {
    fn of(shared: &Shared, file: &str) -> Result<Self> {
        let mut lock = LockPath::new(&shared.options.directory, file.into())?;
        lock.is_user_chosen = !is_mapped(shared, file);
        let rw_base = file.strip_suffix(RW);
        lock.is_mutex = rw_base.is_none();
        Ok(Self {
            records: vec![lock.with_suffix(JOB)?, lock.with_suffix(ELECTION)?],
            counter: lock.with_suffix(TOKEN)?,
            owner: lock.with_suffix(OWNER)?,
            queue: Queue::path(&lock, 1)?,
            turn: match rw_base {
                Some(base) => lock.sibling(format!("{base}{GATE}").into())?,
                None => lock.with_suffix(FREE_TURN)?,
            },
            is_rw_lock: rw_base.is_some(),
            lock,
        })
    }

    /// Returns the files that only the lock's users write.
    fn traces(&self) -> impl Iterator<Item = &LockPath> {
        self.records.iter().chain([&self.counter, &self.owner, &self.turn])
    }
}

impl Prune<'_> {
    /// Gets the `prune_lock` on a full file system, by removing the owner files of unused locks until it fits. Those
    /// only describe the last holder, so two prunes may remove them at once.
    fn make_room(
        &self,
        prune_lock: &LockPath,
        lock_files: &BTreeSet<&str>,
        leftovers: &mut Vec<Leftover>,
    ) -> Result<Option<LockFile>> {
        for file in lock_files {
            let Some(owner) = self.remove_owner(&Files::of(self.shared, file)?)? else { continue };
            self.shared.report_pruned(1);
            leftovers.push(owner);
            match exclude_other_prunes(self.shared, prune_lock) {
                // Another process has taken the room.
                Err(error) if is_out_of_space(&error) => {}
                guard => return guard.map(Some),
            }
        }
        Ok(None)
    }

    fn remove_owner(&self, files: &Files) -> Result<Option<Leftover>> {
        // The owner file's time also counts as the last use of a record.
        if files.lock.is_user_chosen || !exists(&files.owner) || files.records.iter().any(exists) {
            return Ok(None);
        }
        let Some(age) = skip_unusable(self.age(files.traces().chain([&files.lock])))? else { return Ok(None) };
        let Some(name) = stored_name(self.shared, &files.lock) else { return Ok(None) };
        let Some(_guard) = skip_unusable(self.keep_holders_out(files))? else { return Ok(None) };
        sys::remove(self.directory, &files.owner.name).map_err(cant_remove(&files.owner))?;
        Ok(Some(Leftover::new(Some(name), files.owner.path.display().to_string(), age)))
    }

    fn lock(&self, file: &str) -> Result<Vec<Leftover>> {
        let files = Files::of(self.shared, file)?;
        let was_missing = !exists(&files.lock);
        // Check the age first, so that a lock with recent writes is not even probed.
        let Some(age) = skip_unusable(self.age(files.traces().chain([&files.lock])))? else { return Ok(Vec::new()) };
        if was_missing && files.lock.is_user_chosen {
            return Ok(Vec::new());
        }
        let job = skip_unusable(read_record_file(self.shared, &files.lock.with_suffix(JOB)?))?;
        if job.is_some_and(|job| is_job_record_needed(&job.value, age)) {
            return Ok(Vec::new());
        }
        let name = stored_name(self.shared, &files.lock);
        let mut removable: Vec<_> = files.records.iter().collect();
        let mut guard = None;
        if !(was_missing && self.is_dry_run) {
            guard = skip_unusable(self.keep_holders_out(&files))?;
            if guard.is_none() {
                return Ok(Vec::new());
            }
        }
        // A file server may let clients lock a removed file, and a second name would hide the removal.
        let has_one_name = |file: &LockFile| sys::info(file.fd()).is_ok_and(|info| info.links == 1);
        let is_own = !files.lock.is_user_chosen && (was_missing || name.is_some());
        if is_own && guard.as_ref().is_none_or(|file| !file.is_remote && has_one_name(file)) {
            removable.extend([&files.owner, &files.turn, &files.queue, &files.lock]);
        }
        removable.retain(|path| exists(path));
        if let Some(guard) = guard.filter(|_| !self.is_dry_run) {
            let lock = removable.pop_if(|path| path.name == files.lock.name);
            removable.iter().try_for_each(|path| sys::remove(self.directory, &path.name).map_err(cant_remove(path)))?;
            if let Some(lock) = lock
                && sys::remove_locked(guard.fd(), self.directory, &lock.name).map_err(cant_remove(lock))?
            {
                removable.push(lock);
            }
        }
        removable.retain(|path| !was_missing || path.name != files.lock.name);
        let name = name.or_else(|| (self.shared.options.names == NameRule::Exact).then(|| file.to_owned()));
        Ok(removable.iter().map(|path| Leftover::new(name.clone(), path.path.display().to_string(), age)).collect())
    }

    /// Locks the lock file as a status check does, which single attempts wait for. Returns `None` if the lock is held,
    /// is awaited, or was just used.
    fn keep_holders_out(&self, files: &Files) -> Result<Option<LockFile>> {
        let open = |path| open::open_existing(path, self.shared.trust, Access::Lock);
        let has_ticket = |queue: LockFile| matches!(byte_locks::find(&queue, 0..0), Ok(Some(_)));
        let is_closed = |gate: LockFile| gate.try_lock(LockMode::Shared) != Ok(true);
        // The shared lock below would miss another program's shared lock on a mutex.
        if open(&files.queue)?.is_some_and(has_ticket)
            || files.is_rw_lock && open(&files.turn)?.is_some_and(is_closed)
            || !files.is_rw_lock && self.holders.holds(&files.lock, Primitive::Mutex)?.is_some()
        {
            return Ok(None);
        }
        let file = match open(&files.lock)? {
            Some(file) => file,
            None if self.is_dry_run || files.lock.is_user_chosen => return Ok(None),
            None => open::open_or_create(&files.lock, self.shared.trust, Access::Lock, None)?,
        };
        if files.is_rw_lock {
            file.mark_as_probed();
        }
        let mode = if files.is_rw_lock { LockMode::Exclusive } else { LockMode::Shared };
        let is_unused = lock_in_place(&file, &files.lock, mode)? && self.age(files.traces())?.is_some();
        Ok(is_unused.then_some(file))
    }

    /// Returns the time since the last change to any of these files. Returns `None` if that is too recent, or if one of
    /// them belongs to another user.
    fn age<'a>(&self, paths: impl Iterator<Item = &'a LockPath>) -> Result<Option<Duration>> {
        let trust = self.shared.trust;
        let mut age = Duration::MAX;
        for path in paths.filter(|path| exists(path)) {
            // Opening a file makes a client of a file server fetch its current times.
            let _file = open::open_existing(path, trust, Access::Lock)?;
            let Ok(metadata) = std::fs::symlink_metadata(&path.path) else { return Ok(None) };
            let Some(elapsed) = metadata.modified().ok().and_then(|time| time.elapsed().ok()) else { return Ok(None) };
            if elapsed < self.older_than || !sys::may_remove(&metadata, trust.user) {
                return Ok(None);
            }
            age = age.min(elapsed);
        }
        Ok(Some(age))
    }
}

fn exists(path: &LockPath) -> bool {
    std::fs::symlink_metadata(&path.path).is_ok()
}

fn cant_remove(path: &LockPath) -> impl Fn(Errno) -> Error {
    |errno| failed("can't remove", &path.path, errno).with_effect(Effect::Unknown)
}
