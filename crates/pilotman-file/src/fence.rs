//! Fenced file writes: a write is rejected once a newer lock holder has written the file.
//!
//! [`write()`] replaces a whole file, unless a holder with a newer [`Fence`] has written it.
//!
//! ```
//! use std::path::Path;
//!
//! use pilotman_core::{Fence, Result};
//! use pilotman_file::fence;
//!
//! fn save(directory: &Path, fence: &Fence, invoice: &str) -> Result<()> {
//!     fence::write(directory.join("invoice-42.json"), fence, invoice)
//! }
//! # let directory = tempfile::tempdir().unwrap();
//! # save(directory.path(), &Fence::new("invoice:42", "redis/mutex", 7).unwrap(), "{}").unwrap();
//! # assert_eq!(std::fs::read(directory.path().join("invoice-42.json")).unwrap(), b"{}");
//! ```
//!
//! The newest fence of each lock is stored in a sidecar file, `invoice-42.json.fence`. Writers also lock that file, so
//! that only one writes at a time. Keep it next to the data. Readers don't need it: they see either the old content or
//! the new content. On Windows, writers lock `invoice-42.json.fence.lock` instead.
//!
//! **Call [`admit`] before you read any data that the write depends on.** Until then, an earlier holder can still
//! write.
//!
//! The functions block while they write to the disk. In async code, call them with `spawn_blocking`.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Fence, Result};

use crate::disk::failure::{failed, unusable};
use crate::disk::sys::{self, Errno};

/// How long to wait for another writer of the same file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Replaces or creates a file, unless a newer holder of the lock has written it.
///
/// After a crash, the file has either its old content or the new one. It keeps its mode, but gets the owner and
/// group of a new file. Symbolic links are followed; other hard links keep the old content.
///
/// On Windows, the file gets the permissions of a new file in its directory, and the write fails if a reader keeps the
/// file open for a second without sharing deletion.
///
/// # Errors
///
/// [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written the file; the file stays unchanged.
/// `Unavailable` if another process writes the file for longer than 10 s, or the disk is full. `Misconfigured` if this
/// user lacks permission to write there.
pub fn write(path: impl AsRef<Path>, fence: &Fence, contents: impl AsRef<[u8]>) -> Result<()> {
    Files::for_path(path.as_ref())
        .and_then(|files| files.update(fence, Some(contents.as_ref())))
        .map_err(add_lock_name(fence))
}

/// Stops earlier holders of the lock from writing a file, without changing the file's content. Call this function
/// before you read any data that the next [`write()`] depends on.
///
/// # Errors
///
/// Returns the same errors as [`write()`].
pub fn admit(path: impl AsRef<Path>, fence: &Fence) -> Result<()> {
    Files::for_path(path.as_ref()).and_then(|files| files.update(fence, None)).map_err(add_lock_name(fence))
}

fn add_lock_name(fence: &Fence) -> impl Fn(Error) -> Error {
    |error| error.with_lock(fence.lock())
}

/// The paths of a fenced file and its sidecar files.
struct Files {
    data: PathBuf,
    /// The `.fence` file, with the newest fence of each lock, one per line. A writer locks this file first.
    record: PathBuf,
    /// The temporary files that replace the data and the record.
    new_data: PathBuf,
    new_record: PathBuf,
}

impl Files {
    fn for_path(path: &Path) -> Result<Self> {
        // Resolve symbolic links, so that every path to the file uses the same `.fence` file.
        let data = match sys::canonicalize(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => match fs::read_link(path) {
                Ok(missing_target) => return Self::for_path(&path.with_file_name(missing_target)),
                Err(_) => path.to_owned(),
            },
            found => found.map_err(io_error("can't find", path))?,
        };
        let Some(name) = data.file_name() else {
            return Err(unusable(path, "has no file name", "give the path of a file"));
        };
        if data.is_dir() {
            return Err(unusable(path, "is a directory", "give the path of a file"));
        }
        if data.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(unusable(path, "is not a regular file", "give the path of a file"));
        }
        let directory = data.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        if !directory.is_dir() {
            return Err(unusable(directory, "is not a directory", "create it first, or use another one"));
        }
        let with_suffix = |suffix: &str| directory.join([name, OsStr::new(suffix)].into_iter().collect::<OsString>());
        Ok(Self {
            record: with_suffix(".fence"),
            new_data: with_suffix(".fence.data"),
            new_record: with_suffix(".fence.new"),
            data,
        })
    }

    fn update(&self, fence: &Fence, contents: Option<&[u8]>) -> Result<()> {
        let (_lock, text) = self.lock()?;
        let mut fences = text.lines().map(str::parse).collect::<Result<Vec<Fence>>>().map_err(|_| {
            unusable(
                &self.record,
                "contains something other than fences",
                "remove it if no earlier holder can still write",
            )
        })?;
        let is_same_lock = |known: &Fence| known.lock() == fence.lock() && known.source() == fence.source();
        let known = fences.iter().find(|known| is_same_lock(known));
        if let Some(known) = known {
            fence.ensure_current(known.epoch(), known.token())?;
        }
        let is_new = known != Some(fence);

        if let Some(contents) = contents {
            create(&self.new_data, &self.data, contents)?;
        }
        let new_record;
        if is_new {
            fences.retain(|known| !is_same_lock(known));
            fences.push(fence.clone());
            let text: String = fences.iter().map(|fence| format!("{fence}\n")).collect();
            new_record = create(&self.new_record, &self.record, text.as_bytes())?;
            // Lock the new record before it becomes visible, so that other writers wait until the data is in place.
            new_record.lock().map_err(io_error("can't lock", &self.new_record))?;
            // Replace the record before the data. In the other order, a crash could let an earlier holder write again.
            replace(&self.new_record, &self.record)?;
        }
        contents.map_or(Ok(()), |_| replace(&self.new_data, &self.data))
    }

    /// Locks and reads the record.
    fn lock(&self) -> Result<(File, String)> {
        let start = Instant::now();
        let mut pause = Duration::from_millis(1);
        loop {
            if let Some(locked) = sys::lock_fence(&self.record).map_err(io_error("can't lock", &self.record))? {
                return Ok(locked);
            }
            if start.elapsed() > LOCK_TIMEOUT {
                return Err(Error::rejected(format!("{} is still locked by another process", self.record.display()))
                    .with_advice("look for a process that was suspended during a write, and resume or kill it"));
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(MAX_RETRY_INTERVAL);
        }
    }
}

/// Replaces a file durably.
fn replace(new: &Path, old: &Path) -> Result<()> {
    sys::replace(new, old)
        .and_then(|()| sys::flush_name(old))
        .map_err(io_error("can't replace", old))
        .map_err(|error| error.with_effect(Effect::Unknown))
}

/// Creates a file at `path` with the permissions of the file `old`, and flushes it to the disk. Replaces any file that
/// a crash left at `path`.
fn create(path: &Path, old: &Path, contents: &[u8]) -> Result<File> {
    let make = || {
        sys::check_file_size_limit(contents.len() as u64)?;
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = sys::create_like(path, old)?;
        file.write_all(contents)?;
        file.sync_all()?;
        Ok(file)
    };
    let result = make();
    if result.is_err() {
        // Free the space of the partial file.
        let _ = fs::remove_file(path);
    }
    result.map_err(io_error("can't write", path))
}

fn io_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| failed(action, path, Errno::from_io_error(&error).unwrap_or(Errno::IO))
}
