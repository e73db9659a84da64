//! Inspects, lists and force-releases locks.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::num::NonZeroU32;
use std::path::Path;

use pilotman_core::backend::{BackendError, Effect, Holder, Inspection};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, NameRule, Primitive, Result, Target};

use crate::acquire::sizes::permit_numbers;
use crate::acquire::slot;
use crate::admin::holders::{Holders, is_same_hold};
use crate::disk::directory::{self, entries};
use crate::disk::failure::{failed, skip_unusable, unusable};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};
use crate::holding::token::Counter;
use crate::names::{self, BaseName};
use crate::shared::Shared;

/// A permit of a semaphore of arbitrary size. Only the kind of lock matters for finding the holders.
const ANY_PERMIT: Primitive = Primitive::Permit(NonZeroU32::MIN);

/// Returns the holders of the mutex, the reader-writer lock and the semaphore that have the target's name.
pub(crate) fn inspect(shared: &Shared, target: &Target) -> Result<Inspection> {
    let base = names::for_target(&shared.options.directory, shared.options.names, target)?;
    let lock_path = slot::lock_path(&base, target.primitive)?;
    // An unusable directory is an error, whatever the primitive.
    directory::open(&base.directory, shared.trust)?;
    let mut files = vec![slot::lock_path(&base, Primitive::Mutex)?, slot::lock_path(&base, Primitive::Read)?];
    files.extend(skip_unusable(permit_files(shared, &slot::lock_path(&base, ANY_PERMIT)?))?);
    files.push(LockPath::new(&base.directory, base.with_suffix(names::GATE))?);
    let holders = Holders::read(shared, Some(&files));
    let mut inspection = inspect_base(shared, &base, &holders, Some(&lock_path))?;
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical = lock_path.path.display().to_string();
    inspection.token = skip_unusable(Counter::new(lock_path.with_suffix(names::TOKEN)?).last(shared))?;
    Ok(inspection)
}

/// Returns whether the lock's file exists. That is far cheaper than reading the kernel's list of locks.
pub(crate) fn has_lock_file(shared: &Shared, target: &Target) -> Result<bool> {
    let base = names::for_target(&shared.options.directory, shared.options.names, target)?;
    let lock_path = slot::lock_path(&base, target.primitive)?;
    Ok(sys::id_at(&lock_path.raw).map_err(|errno| failed("can't check", &lock_path.path, errno))?.is_some())
}

/// Returns the holders of all primitives whose file names are derived from `base`. With exact names, unrelated files
/// and directories may have those names. `asked` is the path of the primitive that the caller asked for, if any.
fn inspect_base(
    shared: &Shared,
    base: &BaseName,
    holders: &Holders<'_>,
    asked: Option<&LockPath>,
) -> Result<Inspection> {
    let holders_of = |primitive| {
        let lock_path = slot::lock_path(base, primitive)?;
        // Skip only what can't be a lock. A lock that can't be read may be held.
        if asked.is_none_or(|asked| asked.path != lock_path.path) && has_wrong_type(&lock_path.path, primitive) {
            return Ok(Vec::new());
        }
        if primitive != ANY_PERMIT {
            return holders.of(&lock_path, primitive);
        }
        let mut all = Vec::new();
        for permit in permit_files(shared, &lock_path)? {
            all.extend(skip_unusable(holders.of(&permit, ANY_PERMIT))?);
        }
        Ok(all)
    };
    let mut inspection = Inspection::default();
    let mutex = slot::lock_path(base, Primitive::Mutex)?;
    inspection.physical = mutex.path.display().to_string();
    inspection.token = skip_unusable(Counter::new(mutex.with_suffix(names::TOKEN)?).last(shared))?;
    inspection.holders = holders_of(Primitive::Mutex)?;
    let rw_holders = holders_of(Primitive::Read)?;
    if rw_holders.is_empty() {
        let gate = LockPath::new(&base.directory, base.with_suffix(names::GATE))?;
        inspection.holders.extend(holders.waiting_writer(&gate)?);
    }
    inspection.holders.extend(rw_holders);
    inspection.holders.extend(holders_of(ANY_PERMIT)?);
    Ok(inspection)
}

/// Returns the lock files of all permits that were ever acquired.
fn permit_files(shared: &Shared, permits: &LockPath) -> Result<Vec<LockPath>> {
    if directory::open(&permits.directory, shared.trust)?.is_none()
        || directory::open(&permits.path, shared.trust)?.is_none()
    {
        return Ok(Vec::new());
    }
    permit_numbers(permits)?.into_iter().map(|number| LockPath::new(&permits.path, number.to_string().into())).collect()
}

/// Lists the locks that have files in the directory.
pub(crate) fn list(shared: &Shared) -> Result<Vec<Inspection>> {
    let directory = &shared.options.directory;
    if directory::open(directory, shared.trust)?.is_none() {
        return Ok(Vec::new());
    }
    // For each base name, the files that may contain the lock's name.
    let mut bases: BTreeMap<OsString, Vec<LockPath>> = BTreeMap::new();
    for entry in entries(directory)? {
        let Some(name) = entry.to_str() else { continue };
        let (base, primitive) = match (name.strip_suffix(names::PERMITS), name.strip_suffix(names::RW)) {
            (Some(base), _) => (base, ANY_PERMIT),
            (_, Some(base)) => (base, Primitive::Read),
            _ => (name, Primitive::Mutex),
        };
        let is_sidecar =
            names::SIDECAR_SUFFIXES.iter().chain(&[names::ELECTION, names::JOB]).any(|ending| base.ends_with(ending));
        let is_lock_name = names::is_mapped(base) || shared.options.names == NameRule::Exact;
        if base.is_empty() || base.starts_with(".pilotman-") || is_sidecar || !is_lock_name {
            continue;
        }
        let lock_path =
            LockPath { is_mutex: primitive == Primitive::Mutex, ..LockPath::new(directory, entry.clone())? };
        if has_wrong_type(&lock_path.path, primitive) {
            continue;
        }
        let file_with_name = match primitive {
            Primitive::Permit(_) => permit_files(shared, &lock_path).unwrap_or_default().into_iter().next(),
            _ => Some(lock_path),
        };
        bases.entry(base.into()).or_default().extend(file_with_name);
    }
    let holders = Holders::read(shared, None);
    let mut list = Vec::new();
    for (file, files_with_name) in bases {
        let exact_name = file.to_str().filter(|_| shared.options.names == NameRule::Exact).map(str::to_owned);
        let base =
            BaseName { directory: directory.clone(), file, is_user_path: shared.options.names == NameRule::Exact };
        let mut inspection = match inspect_base(shared, &base, &holders, None) {
            Ok(inspection) => inspection,
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => {
                logs::warn!(%error, "can't check a lock; omitting it from the list");
                continue;
            }
        };
        inspection.name = exact_name;
        for lock_path in &files_with_name {
            if inspection.name.is_none() {
                inspection.name = stored_name(shared, lock_path);
            }
        }
        // A lock file is empty or contains the lock's name. Others, such as `Cargo.lock`, count only while locked.
        let is_foreign = inspection.name.is_none()
            && files_with_name.iter().any(|file| file.directory == *directory && has_content(file));
        if !is_foreign || !inspection.holders.is_empty() {
            list.push(inspection);
        }
    }
    Ok(list)
}

/// Returns whether something exists at `path` that can't be a lock of this primitive.
fn has_wrong_type(path: &Path, primitive: Primitive) -> bool {
    match primitive {
        Primitive::Permit(_) => std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_dir()),
        _ => std::fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file()),
    }
}

fn has_content(file: &LockPath) -> bool {
    std::fs::symlink_metadata(&file.path).is_ok_and(|metadata| metadata.len() > 0)
}

/// Returns the lock name stored in a lock file, if the file can be read. On SMB, only the holder can read the file.
pub(crate) fn stored_name(shared: &Shared, lock_path: &LockPath) -> Option<String> {
    let file = open::open_existing(lock_path, shared.trust, Access::Lock).ok()??;
    let mut content = vec![0; 8192];
    let length = sys::read_at(file.fd(), &mut content, 0).ok()?;
    parse_stored_name(&content[..length])
}

/// Returns the lock name from a lock file's content: the line `pilotman <kind>`, then the name as a JSON string.
fn parse_stored_name(content: &[u8]) -> Option<String> {
    let mut lines = std::str::from_utf8(content).ok()?.lines();
    lines.next()?.strip_prefix("pilotman ")?;
    serde_json::from_str(lines.next()?).ok()
}

/// Removes the lock files of current holders, so that the next holder creates new ones. Returns the evicted holders.
/// If `shown` lists the holders of an earlier inspection, a file with any other holder is spared. The caller can then
/// see which holders are left, so a permit that can't be freed is an error only if no other was freed.
pub(crate) fn force_release(shared: &Shared, target: &Target, shown: Option<&[Holder]>) -> Result<Vec<Holder>> {
    if !sys::CAN_REMOVE_HELD_FILE {
        return Err(Error::unsupported("Windows can't remove a held lock file, so the lock can't be broken")
            .with_advice("terminate the process that holds it"));
    }
    let base = names::for_target(&shared.options.directory, shared.options.names, target)?;
    let lock_path = slot::lock_path(&base, target.primitive)?;
    let is_semaphore = matches!(target.primitive, Primitive::Permit(_));
    let files = if is_semaphore { permit_files(shared, &lock_path)? } else { vec![lock_path] };
    let all_holders = Holders::read(shared, Some(&files));
    let evict = |file: &LockPath| {
        let holds = all_holders.holds(file, target.primitive);
        let holds = if is_semaphore { skip_unusable(holds) } else { holds };
        let Some(holds) = holds? else { return Ok(Vec::new()) };
        let mut holders = all_holders.describe_all(&holds, target.primitive);
        if let Some(shown) = shown {
            // Readers share one file, so removing it evicts all of them.
            let as_shown = |holder| shown.iter().find(|shown| is_same_hold(shown, holder)).cloned();
            let Some(all_as_shown) = holders.iter().map(as_shown).collect() else { return Ok(Vec::new()) };
            holders = all_as_shown;
        }
        let Some(directory) = directory::open(&file.directory, shared.trust)? else { return Ok(Vec::new()) };
        // Other programs lock devices, FIFOs and directories too, and the kernel lists those locks like any other.
        if has_wrong_type(&file.path, Primitive::Mutex) {
            return Err(unusable(
                &file.path,
                "is not a regular file, and breaking the lock would delete it",
                "terminate the process that holds the lock",
            ));
        }
        // A file that the user chose may have valuable content. Keep it if it contains anything but a lock's name,
        // which is all that this backend writes.
        if base.is_user_path && has_content(file) && stored_name(shared, file).is_none() {
            return Err(unusable(
                &file.path,
                "is not empty, and breaking the lock would delete it",
                "terminate the process that holds the lock, or move the file away",
            ));
        }
        // Describing the holders takes time, in which the lock may have changed hands.
        let latest_holders = Holders::read(shared, Some(std::slice::from_ref(file)));
        match latest_holders.holds(file, target.primitive)? {
            Some(latest) if latest.are_among(&holds) => {}
            Some(latest) if shown.is_none() => holders = all_holders.describe_all(&latest, target.primitive),
            _ => return Ok(Vec::new()),
        }
        check_no_blocked_waiters(file, &latest_holders.blocked_behind(&holds))?;
        match sys::remove(&directory, &file.name) {
            Ok(()) => Ok(holders),
            // In a directory with the sticky bit, other users can't remove the file.
            Err(Errno::PERM) if shared.trust.shared => Err(failed("can't remove", &file.path, Errno::PERM)
                .with_advice("break the lock as root or as the file's owner, or terminate the process that holds it")),
            Err(errno) => Err(failed("can't remove", &file.path, errno)),
        }
    };
    let mut evicted = Vec::new();
    let mut first_error = None;
    for file in &files {
        match evict(file) {
            Ok(holders) => evicted.extend(holders),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    match first_error {
        Some(error) if evicted.is_empty() || shown.is_none() => {
            return Err(error.with_effect(Effect::none_if(evicted.is_empty())));
        }
        Some(error) => logs::warn!(%error, "can't free every permit"),
        None => {}
    }
    Ok(evicted)
}

/// Fails if any process is blocked on a lock file that is about to be removed. Nothing can move such a waiter to the
/// next file, so it would lock the removed one.
fn check_no_blocked_waiters(file: &LockPath, pids: &[u32]) -> Result<()> {
    if pids.is_empty() {
        return Ok(());
    }
    let name = |pid: &u32| if *pid == 0 { "not visible from here".into() } else { format!("pid {pid}") };
    let waiters = pids.iter().map(name).collect::<Vec<_>>().join(", ");
    Err(unusable(
        &file.path,
        &format!("has waiters in flock ({waiters}) that would run beside the next holder if the lock were broken"),
        "terminate those waiters first, or terminate the process that holds the lock",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pilotman_lock_files_yield_a_name() {
        assert_eq!(parse_stored_name(b"pilotman mutex\n\"a \\n\\\"b\"\n").as_deref(), Some("a \n\"b"));
        for other in [&b""[..], b"pilotman mutex\n", b"4711\n", b"pilotman mutex\nname\n", b"\xff\xfe", b"\"a\"\n"] {
            assert_eq!(parse_stored_name(other), None);
        }
    }
}
