//! Fencing tokens: one counter for each lock, in shared memory.

use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use pilotman_core::Result;
use windows_sys::Win32::Foundation::{CloseHandle, ERROR_ACCESS_DENIED, HANDLE, INVALID_HANDLE_VALUE};
use windows_sys::Win32::System::Memory::{
    CreateFileMappingW, FILE_MAP_ALL_ACCESS, MEMORY_MAPPED_VIEW_ADDRESS, MapViewOfFile, PAGE_READWRITE, UnmapViewOfFile,
};

use super::failure::failed;
use super::object::last_error;
use super::security::Security;

/// The counter of one lock. It exists while a process has it open. A new one starts at the current Unix time in
/// microseconds.
pub(crate) struct Counter {
    mapping: HANDLE,
    view: MEMORY_MAPPED_VIEW_ADDRESS,
}

impl Counter {
    fn open(name: &str, security: &Security) -> Result<Self> {
        let fail = || failed("can't create the token counter", name, last_error());
        let wide: Vec<u16> = name.encode_utf16().chain([0]).collect();
        let attributes = security.attributes();
        let attributes = attributes.as_ref().map_or(ptr::null(), ptr::from_ref);
        // SAFETY: the name ends with a zero, the attributes are initialized or null, and both outlive the call.
        #[allow(unsafe_code)]
        let mapping =
            unsafe { CreateFileMappingW(INVALID_HANDLE_VALUE, attributes, PAGE_READWRITE, 0, 8, wide.as_ptr()) };
        if mapping.is_null() && last_error() == ERROR_ACCESS_DENIED {
            // Windows reports a missing privilege with this code too.
            return Err(fail().with_advice(
                "give this user the right to create global objects, or use scope=session; if another user created the \
                 counter, set the option shared or security for both users",
            ));
        }
        if mapping.is_null() {
            return Err(fail());
        }
        // SAFETY: `mapping` is a valid handle to an 8-byte mapping.
        #[allow(unsafe_code)]
        let view = unsafe { MapViewOfFile(mapping, FILE_MAP_ALL_ACCESS, 0, 0, 8) };
        let counter = Self { mapping, view };
        if counter.view.Value.is_null() { Err(fail()) } else { Ok(counter) }
    }

    /// Opens a lock's counter, and returns it together with the next token. Only the holder of the lock may call this.
    pub(crate) fn next(name: &str, security: &Security) -> Result<(Self, u64)> {
        let counter = Self::open(name, security)?;
        let token = counter.advance();
        Ok((counter, token))
    }

    /// Returns the next token: the last one plus 1, or the current Unix time in microseconds if that is greater.
    pub(crate) fn advance(&self) -> u64 {
        // SAFETY: the view is 8 bytes long, is page-aligned, and lives as long as `self`. All processes access it as
        // an atomic.
        #[allow(unsafe_code)]
        let counter = unsafe { AtomicU64::from_ptr(self.view.Value.cast()) };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_micros()).unwrap_or(0);
        let next = |last: u64| last.saturating_add(1).max(now);
        counter.try_update(Ordering::SeqCst, Ordering::SeqCst, |last| Some(next(last))).map_or(now, next)
    }
}

// SAFETY: the view is shared memory that is accessed as an atomic only.
#[allow(unsafe_code)]
unsafe impl Send for Counter {}
// SAFETY: as above.
#[allow(unsafe_code)]
unsafe impl Sync for Counter {}

impl Drop for Counter {
    fn drop(&mut self) {
        // SAFETY: `self` owns the view and the mapping, and nothing uses them afterwards. A view that could not be
        // created is null, and is skipped.
        #[allow(unsafe_code)]
        unsafe {
            if !self.view.Value.is_null() {
                UnmapViewOfFile(self.view);
            }
            CloseHandle(self.mapping);
        }
    }
}
