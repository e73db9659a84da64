//! Stores the records of elections and jobs in files next to their locks.

use std::io;
use std::time::Duration;

use pilotman_core::backend::{
    BoxFuture, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, NameRule, Primitive, Result, Target};

use crate::acquire::slot;
use crate::admin::inspect::stored_name;
use crate::backend::FileBackend;
use crate::disk::directory::entries;
use crate::disk::failure::{failed, unusable};
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};
use crate::holding::token::{lock_briefly, micros_since_1970};
use crate::shared::Shared;
use crate::{FileOptions, names};

/// The length of the first line: token, revision, microseconds since 1970, and the length of the text.
const HEADER_BYTES: usize = 20 + 1 + 10 + 1 + 20 + 1 + 4 + 1;

/// The content of a record's file.
struct Content {
    version: RecordVersion,
    /// When this holder first wrote the record, in microseconds since 1970.
    since: u64,
    value: String,
}

impl Content {
    /// Serializes the record. The header gives the text's length, so one write can replace a longer record without
    /// truncating the file.
    fn bytes(&self) -> Vec<u8> {
        let Self { version: RecordVersion { token, revision }, since, value } = self;
        format!("{token:020} {revision:010} {since:020} {:04}\n{value}", value.len()).into_bytes()
    }

    fn parse(content: &[u8]) -> Option<Self> {
        let (head, text) = content.split_at_checked(HEADER_BYTES)?;
        let mut numbers = std::str::from_utf8(head).ok()?.strip_suffix('\n')?.split(' ');
        let mut number = || numbers.next()?.parse::<u64>().ok();
        let version = RecordVersion { token: number()?, revision: number()?.try_into().ok()? };
        let since = number()?;
        let length = number()?;
        let value = String::from_utf8(text.get(..usize::try_from(length).ok()?)?.to_vec()).ok()?;
        Some(Self { version, since, value })
    }
}

/// Returns the mutex that a record belongs to.
pub(crate) fn mutex_of(key: &RecordKey) -> Target {
    Target { name: key.name.clone(), primitive: Primitive::Mutex }
}

impl FileBackend {
    /// Returns the path of a record, which lies next to the file of `mutex`. So the lock's ordinary name and its
    /// physical name lead to the same record.
    fn record_path(&self, kind: RecordKind, mutex: &Target) -> Result<LockPath> {
        let FileOptions { directory, names: rule, .. } = &self.shared.options;
        let suffix = match kind {
            RecordKind::Election => names::ELECTION,
            RecordKind::Job => names::JOB,
            _ => return Err(Error::unsupported("the file backend does not support this kind of record")),
        };
        slot::lock_path(&names::for_target(directory, *rule, mutex)?, Primitive::Mutex)?.with_suffix(suffix)
    }

    /// Returns where the list of jobs finds a copy of a job's record, if the record itself lies in another directory.
    fn listed_copy_path(&self, mutex: &Target) -> Result<Option<LockPath>> {
        let FileOptions { directory, names: rule, .. } = &self.shared.options;
        if !mutex.name.is_physical() || names::for_target(directory, *rule, mutex)?.directory == *directory {
            return Ok(None);
        }
        // No name has a NUL, so no other lock takes the copy for its own record.
        let base = names::map(directory, NameRule::Strict, &format!("{}\0", mutex.name))?;
        slot::lock_path(&base, Primitive::Mutex)?.with_suffix(names::JOB).map(Some)
    }

    /// Reads the record of `mutex`. With a fallback directory, its name can differ from the name in `key`.
    pub(crate) fn read_record(&self, key: &RecordKey, mutex: &Target) -> Result<Option<Record>> {
        read_record_file(&self.shared, &self.record_path(key.kind, mutex)?)
    }

    /// Writes the record. Returns `false` if a later holder has already written it.
    pub(crate) fn write_record(&self, key: &RecordKey, mutex: &Target, record: &NewRecord) -> Result<bool> {
        let is_written = self.write_record_file(&self.record_path(key.kind, mutex)?, record)?;
        if is_written
            && key.kind == RecordKind::Job
            && let Some(copy) = self.listed_copy_path(mutex)?
        {
            self.write_record_file(&copy, record)?;
        }
        Ok(is_written)
    }

    pub(crate) fn jobs(&self) -> Result<Vec<ListedJob>> {
        let FileOptions { directory, names: rule, .. } = &self.shared.options;
        let mut jobs = Vec::new();
        for file in entries(directory)?.iter().filter_map(|file| file.to_str()?.strip_suffix(names::JOB)) {
            let lock = LockPath::new(directory, file.into())?;
            let name = if *rule == NameRule::Exact { Some(file.to_owned()) } else { stored_name(&self.shared, &lock) };
            let name = name.filter(|name| names::map(directory, *rule, name).is_ok_and(|base| base.file == file));
            jobs.push(ListedJob::named(name, file)?);
        }
        Ok(jobs)
    }

    fn write_record_file(&self, lock_path: &LockPath, record: &NewRecord) -> Result<bool> {
        let file = open::open_or_create(lock_path, self.shared.trust, Access::Write, None)?;
        lock_briefly(&file, lock_path, LockMode::Exclusive)?;
        let previous = read(&file, lock_path)?;
        if previous.as_ref().is_some_and(|previous| previous.version > record.version) {
            return Ok(false);
        }
        let is_new = previous.is_none();
        let same_holder = previous.filter(|previous| previous.version.token == record.version.token);
        let since = same_holder.map_or_else(micros_since_1970, |previous| previous.since);
        let content = Content { version: record.version, since, value: record.value.clone() };
        let fail = |errno| failed("can't write the record", &lock_path.path, errno);
        sys::write_at(file.fd(), &content.bytes(), 0).and_then(|()| file.unlock()).map_err(fail)?;
        // A start that a power failure loses would let its tick run again. The file is unlocked first, because a busy
        // disk can take longer than others wait in `lock_briefly`.
        sys::flush(file.fd()).map_err(fail)?;
        if is_new {
            flush_name(lock_path).map_err(fail)?;
        }
        Ok(true)
    }
}

/// Flushes the directory entry of a new record, where that is possible.
fn flush_name(lock_path: &LockPath) -> Result<(), Errno> {
    match sys::flush_name(&lock_path.path) {
        // The user may not read the directory, or its file system can't flush one. Jobs must work there all the same.
        Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) => {
            logs::debug!(path = %lock_path.path.display(), %error, "can't flush the name of a record");
            Ok(())
        }
        flushed => flushed.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO)),
    }
}

pub(crate) fn read_record_file(shared: &Shared, lock_path: &LockPath) -> Result<Option<Record>> {
    let Some(file) = open::open_existing(lock_path, shared.trust, Access::Lock)? else { return Ok(None) };
    lock_briefly(&file, lock_path, LockMode::Shared)?;
    let content = read(&file, lock_path)?;
    let age = |since| Record::age_at(Duration::from_micros(since), Duration::from_micros(micros_since_1970()));
    Ok(content.map(|Content { version, since, value }| Record { version, value, age: age(since), server_time: None }))
}

fn read(file: &LockFile, lock_path: &LockPath) -> Result<Option<Content>> {
    let mut content = [0; HEADER_BYTES + NewRecord::MAX_BYTES];
    let length = sys::read_at(file.fd(), &mut content, 0)
        .map_err(|errno| failed("can't read the record", &lock_path.path, errno))?;
    match length {
        0 => Ok(None),
        length => Content::parse(&content[..length]).map(Some).ok_or_else(|| {
            unusable(
                &lock_path.path,
                "is not a valid election or job record",
                "remove it; this discards the recorded leader or the job's last run",
            )
        }),
    }
}

impl RecordStore for FileBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async move { self.read_record(key, &mutex_of(key)) })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async { self.jobs() })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { self.write_record(key, &mutex_of(key), record) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_core::{ErrorKind, Name};

    #[test]
    fn record_of_another_format_is_refused_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let backend = FileBackend::new(FileOptions::new(directory.path())).unwrap();
        let key = RecordKey { name: Name::new("a").unwrap(), kind: RecordKind::Job };
        let record = |token, value: &str| NewRecord {
            version: RecordVersion { token, revision: 0 },
            value: value.into(),
            keep: None,
        };
        assert!(backend.write_record(&key, &mutex_of(&key), &record(7, &"x".repeat(2000))).unwrap());
        assert!(backend.write_record(&key, &mutex_of(&key), &record(8, "short")).unwrap());
        assert_eq!(backend.read_record(&key, &mutex_of(&key)).unwrap().unwrap().value, "short");
        assert!(!backend.write_record(&key, &mutex_of(&key), &record(7, "late")).unwrap());
        let path = backend.record_path(key.kind, &mutex_of(&key)).unwrap().path;
        std::fs::write(&path, "something else").unwrap();
        assert_eq!(
            backend.write_record(&key, &mutex_of(&key), &record(9, "x")).unwrap_err().kind(),
            ErrorKind::Misconfigured
        );
        assert_eq!(std::fs::read(&path).unwrap(), b"something else");
    }
}
