//! A wall clock that a test can set: libfaketime replaces the system clock of the server.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::needs::FAKETIME;

/// The thread-safe build of libfaketime.
const LIBRARY: &str = "libfaketimeMT.so.1";

/// A server's clock, stored as an offset from the system clock in seconds. The offset persists across restarts.
#[derive(Debug, Clone)]
pub(super) struct Clock {
    file: PathBuf,
    preload: PathBuf,
}

impl Clock {
    /// Creates a clock with no offset, backed by a file in this directory.
    pub(super) fn new(directory: &Path) -> io::Result<Self> {
        let clock = Self { file: directory.join("clock"), preload: find_libfaketime()? };
        clock.set(0)?;
        Ok(clock)
    }

    /// Sets the offset in seconds.
    pub(super) fn set(&self, seconds: i64) -> io::Result<()> {
        // libfaketime might read the file at any moment, so replace it atomically.
        let new = self.file.with_extension("new");
        fs::write(&new, format!("{seconds:+}s\n"))?;
        fs::rename(new, &self.file)
    }

    /// Returns the offset in seconds.
    pub(super) fn offset(&self) -> io::Result<i64> {
        let text = fs::read_to_string(&self.file)?;
        text.trim().trim_end_matches('s').parse().map_err(io::Error::other)
    }

    /// Returns the environment variables that make a process use this clock. The monotonic clock is not affected.
    pub(super) fn variables(&self) -> [(&'static str, OsString); 4] {
        // Redis's allocator reads the time, which calls libfaketime, which in turn allocates memory. At startup, that
        // deadlocks. Preload libc as well, so that its `malloc` replaces Redis's allocator.
        let mut preload = self.preload.clone().into_os_string();
        preload.push(" libc.so.6");
        [
            ("LD_PRELOAD", preload),
            ("FAKETIME_TIMESTAMP_FILE", self.file.clone().into_os_string()),
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
        ]
    }
}

/// Removes libfaketime's shared memory, which a killed process leaves behind.
pub(super) fn remove_shared_memory(pid: u32) {
    for name in [format!("faketime_shm_{pid}"), format!("sem.faketime_sem_{pid}")] {
        // Ignore errors: other versions of the library might not create these files.
        let _ = fs::remove_file(Path::new("/dev/shm").join(name));
    }
}

fn find_libfaketime() -> io::Result<PathBuf> {
    // The directory depends on the architecture.
    let found = fs::read_dir("/usr/lib")?
        .filter_map(|entry| Some(entry.ok()?.path().join("faketime").join(LIBRARY)))
        .find(|library| library.is_file());
    found.ok_or_else(|| crate::servers::not_installed(&FAKETIME))
}
