//! Fencing tokens from a counter in a file next to the lock. They follow the clock, so they also increase over a
//! counter that is lost or has gone back.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use pilotman_core::backend::BackendError;
use pilotman_core::unstable::lock;
use pilotman_core::{Error, Result};

use crate::disk::directory::{self, MAX_RACES};
use crate::disk::failure::{failed, unusable};
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};
use crate::shared::Shared;

/// Twenty digits and a newline. The length never changes, so each write replaces the whole content.
const COUNTER_BYTES: usize = 21;
/// The pause between attempts to lock a counter file or a record file. Such a lock is held for a few microseconds,
/// unless the process that holds it is suspended.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_micros(100);
const MAX_LOCK_RETRIES: usize = 2_500;

#[derive(Debug)]
pub(crate) struct Counter {
    lock_path: LockPath,
    file: Mutex<Option<LockFile>>,
}

impl Counter {
    pub(crate) fn new(lock_path: LockPath) -> Self {
        Self { lock_path, file: Mutex::default() }
    }

    /// Returns the next token.
    pub(crate) fn next(&self, shared: &Shared) -> Result<u64> {
        self.update(shared, |last| Some(last.checked_add(1)?.max(micros_since_1970())))
    }

    /// Ensures that the next token is greater than `token`.
    pub(crate) fn raise(&self, shared: &Shared, token: u64) -> Result<()> {
        self.update(shared, |last| Some(last.max(token))).map(drop)
    }

    /// Replaces the last token with the result of `change`, and returns the new token.
    fn update(&self, shared: &Shared, change: impl Fn(u64) -> Option<u64>) -> Result<u64> {
        let fail = |errno| failed("can't lock the token counter", &self.lock_path.path, errno);
        let cached_file = &mut *lock(&self.file);
        for _ in 0..MAX_RACES {
            let file = match cached_file {
                Some(file) => file,
                None => cached_file.insert(self.open(shared)?),
            };
            if let Err(error) = lock_briefly(file, &self.lock_path, LockMode::Exclusive) {
                // Close the file, because it may never work again, as with a stale NFS handle.
                *cached_file = None;
                return Err(error);
            }
            let token = match file.is_at(&self.lock_path.raw) {
                Ok(false) => {
                    *cached_file = None;
                    continue;
                }
                Ok(true) => self.write(file, &change),
                Err(errno) => Err(fail(errno)),
            };
            let is_unlocked = file.unlock().is_ok();
            let token = token.and_then(|token| flush(file, &self.lock_path, shared).map(|()| token));
            if token.is_err() || !is_unlocked {
                // Closing the file unlocks it.
                *cached_file = None;
            }
            return token;
        }
        Err(Error::rejected(format!("{} keeps being replaced", self.lock_path.path.display())))
    }

    /// Returns the last token, or `None` if there was none.
    pub(crate) fn last(&self, shared: &Shared) -> Result<Option<u64>> {
        match open::open_existing(&self.lock_path, shared.trust, Access::Lock)? {
            Some(file) => self.read(&file).map(Some),
            None => Ok(None),
        }
    }

    fn read(&self, file: &LockFile) -> Result<u64> {
        let mut content = [0; COUNTER_BYTES + 1];
        let length = sys::read_at(file.fd(), &mut content, 0)
            .map_err(|errno| failed("can't read the token counter", &self.lock_path.path, errno))?;
        parse(&content[..length]).ok_or_else(|| {
            unusable(
                &self.lock_path.path,
                "does not contain a fencing token, so the next one is unknown",
                "write the last used token into it (20 digits with leading zeros, and a newline); remove it only if \
                 no resource has stored an earlier token",
            )
        })
    }

    fn write(&self, file: &LockFile, change: impl Fn(u64) -> Option<u64>) -> Result<u64> {
        let fail = |errno| failed("can't write the token counter", &self.lock_path.path, errno);
        let token = change(self.read(file)?).ok_or_else(|| {
            unusable(&self.lock_path.path, "has reached the maximum token value", "use another name for this lock")
        })?;
        sys::write_at(file.fd(), format!("{token:020}\n").as_bytes(), 0).map_err(fail)?;
        Ok(token)
    }

    fn open(&self, shared: &Shared) -> Result<LockFile> {
        for _ in 0..MAX_RACES {
            if let Some(file) = open::open_existing(&self.lock_path, shared.trust, Access::Write)? {
                // A file next to a user-chosen path might belong to another program, so change its mode only if the
                // file contains a valid counter.
                if self.lock_path.may_be_foreign && self.read(&file).is_ok() {
                    sys::protect_from_cleaners(file.fd(), shared.trust);
                }
                return Ok(file);
            }
            self.create(shared)?;
        }
        Err(Error::rejected(format!("{} keeps being removed", self.lock_path.path.display())))
    }

    /// Creates an empty counter, which counts as zero.
    fn create(&self, shared: &Shared) -> Result<()> {
        let directory = directory::open_or_create(&self.lock_path.directory, shared.trust)?;
        sys::create(&directory, &self.lock_path, shared.trust, |_| Ok(()))?;
        if shared.options.durable_tokens {
            let synced = sys::flush_name(&self.lock_path.path);
            let synced = synced.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO));
            synced.map_err(|errno| failed("can't create the token counter", &self.lock_path.path, errno))?;
        }
        Ok(())
    }
}

pub(crate) fn micros_since_1970() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

/// Locks a file that others lock for only a few microseconds.
pub(crate) fn lock_briefly(file: &LockFile, lock_path: &LockPath, mode: LockMode) -> Result<()> {
    for _ in 0..MAX_LOCK_RETRIES {
        match file.try_lock(mode) {
            Ok(true) => return Ok(()),
            Ok(false) => std::thread::sleep(LOCK_RETRY_INTERVAL),
            Err(errno) => return Err(failed("can't lock", &lock_path.path, errno)),
        }
    }
    Err(Error::rejected(format!("{} is still locked by another process", lock_path.path.display()))
        .with_advice("look for a suspended process, and resume or kill it"))
}

/// Flushes a counter to the disk if tokens are durable. Unlock the file first: a busy disk can take longer than others
/// wait in [`lock_briefly`].
fn flush(file: &LockFile, lock_path: &LockPath, shared: &Shared) -> Result<()> {
    if !shared.options.durable_tokens {
        return Ok(());
    }
    sys::flush(file.fd()).map_err(|errno| failed("can't flush", &lock_path.path, errno))
}

fn parse(content: &[u8]) -> Option<u64> {
    // A new file is empty, and a power failure can leave it filled with zeros.
    if content.len() <= COUNTER_BYTES && content.iter().all(|byte| *byte == 0) {
        return Some(0);
    }
    let (newline, digits) = content.split_last()?;
    let is_valid = content.len() == COUNTER_BYTES && *newline == b'\n' && digits.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(digits).ok().filter(|_| is_valid)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FileOptions;
    use pilotman_core::ErrorKind;

    const AHEAD_OF_THE_CLOCK: u64 = 7_000_000_000_000_000;

    #[test]
    fn damaged_counter_is_an_error_and_is_not_reset() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()));
        let lock_path = LockPath::new(directory.path(), "a.token".into()).unwrap();
        assert_eq!(Counter::new(lock_path.clone()).last(&shared).unwrap(), None);
        Counter::new(lock_path.clone()).next(&shared).unwrap();
        let counter = Counter::new(lock_path.clone());
        for damaged in [
            "\n",
            "7",
            "00000000000000000007",
            "0000000000000000000x\n",
            "99999999999999999999\n",
            "000000000000000000070\n",
        ] {
            std::fs::write(&lock_path.path, damaged).unwrap();
            assert_eq!(counter.next(&shared).unwrap_err().kind(), ErrorKind::Misconfigured, "{damaged:?}");
        }
        std::fs::write(&lock_path.path, format!("{:020}\n", u64::MAX)).unwrap();
        assert_eq!(counter.next(&shared).unwrap_err().kind(), ErrorKind::Misconfigured);
        std::fs::write(&lock_path.path, format!("{AHEAD_OF_THE_CLOCK:020}\n")).unwrap();
        assert_eq!(counter.next(&shared).unwrap(), AHEAD_OF_THE_CLOCK + 1);
        assert_eq!(counter.last(&shared).unwrap(), Some(AHEAD_OF_THE_CLOCK + 1));
        let file_names: Vec<_> =
            std::fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(file_names, ["a.token"]);
    }

    #[test]
    fn concurrent_tokens_are_unique() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()).durable_tokens(true));
        let lock_path = LockPath::new(directory.path(), "a.token".into()).unwrap();
        Counter::new(lock_path.clone()).raise(&shared, AHEAD_OF_THE_CLOCK).unwrap();
        let mut tokens: Vec<u64> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    let counter = Counter::new(lock_path.clone());
                    let shared = &shared;
                    scope.spawn(move || (0..25).map(|_| counter.next(shared).unwrap()).collect::<Vec<_>>())
                })
                .collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        tokens.sort_unstable();
        assert_eq!(tokens, Vec::from_iter(AHEAD_OF_THE_CLOCK + 1..=AHEAD_OF_THE_CLOCK + 100));
    }
}
