//! Safe wrappers for kernel objects.

use std::ffi::c_void;
use std::ptr;
use std::time::Duration;

use pilotman_core::unstable::logs;
use windows_sys::Win32::Foundation::{
    CloseHandle, ERROR_ACCESS_DENIED, ERROR_FILE_NOT_FOUND, GetLastError, HANDLE, NTSTATUS, RtlNtStatusToDosError,
    WAIT_ABANDONED_0, WAIT_FAILED, WAIT_OBJECT_0, WAIT_TIMEOUT,
};
use windows_sys::Win32::Security::SECURITY_ATTRIBUTES;
use windows_sys::Win32::System::Threading::{
    CreateEventW, CreateMutexW, CreateSemaphoreW, EVENT_MODIFY_STATE, INFINITE, MUTEX_MODIFY_STATE, OpenEventW,
    OpenMutexW, OpenSemaphoreW, ReleaseMutex, ReleaseSemaphore, SEMAPHORE_MODIFY_STATE, SYNCHRONIZATION_SYNCHRONIZE,
    SetEvent, WaitForMultipleObjects, WaitForSingleObject,
};

use super::security::Security;

/// The maximum number of objects that a thread can wait for.
pub(crate) const MAX_WAIT_OBJECTS: usize = 64;

/// A Win32 error code.
pub(crate) type Code = u32;

/// The type of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// Owned by a thread, and freed when that thread ends.
    Mutex,
    /// Signalled while the lock is free. A successful wait resets it.
    Event,
    /// A semaphore with this many permits.
    Semaphore(i32),
}

/// An open object.
#[derive(Debug)]
pub(crate) struct Object {
    handle: HANDLE,
    class: Class,
}

// SAFETY: any thread can use a handle. Calls that depend on mutex ownership run on the dedicated *lock threads*.
#[allow(unsafe_code)]
unsafe impl Send for Object {}
// SAFETY: as above.
#[allow(unsafe_code)]
unsafe impl Sync for Object {}

/// The result of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waited {
    /// The object with this index was taken, perhaps from a dead owner.
    Taken(usize),
    TimedOut,
}

impl Object {
    /// Opens or creates the named object. Creates an unnamed object if `name` is `None`.
    pub(crate) fn open(class: Class, name: Option<&str>, security: &Security) -> Result<Self, Code> {
        let wide: Option<Vec<u16>> = name.map(|name| name.encode_utf16().chain([0]).collect());
        let name = wide.as_ref().map_or(ptr::null(), |wide| wide.as_ptr());
        let attributes = security.attributes();
        let handle = create(class, name, attributes.as_ref().map_or(ptr::null(), ptr::from_ref));
        if !handle.is_null() {
            return Ok(Self { handle, class });
        }
        let create_error = last_error();
        if create_error != ERROR_ACCESS_DENIED || wide.is_none() {
            return Err(create_error);
        }
        // Creating an object requests full access. Opening it with only the required rights may still succeed.
        let handle = open(class, name);
        if handle.is_null() { Err(last_error()) } else { Ok(Self { handle, class }) }
    }

    /// Opens an existing mutex. Returns `None` if no object has this name.
    pub(crate) fn open_existing(name: &str) -> Result<Option<Self>, Code> {
        let wide: Vec<u16> = name.encode_utf16().chain([0]).collect();
        // SAFETY: the name ends with a zero and outlives the call.
        #[allow(unsafe_code)]
        let handle = unsafe { OpenMutexW(MUTEX_MODIFY_STATE, 0, wide.as_ptr()) };
        if !handle.is_null() {
            return Ok(Some(Self { handle, class: Class::Mutex }));
        }
        match last_error() {
            ERROR_FILE_NOT_FOUND => Ok(None),
            code => Err(code),
        }
    }

    /// Returns whether a thread owns this mutex, without taking it.
    pub(crate) fn is_owned(&self) -> Result<bool, Code> {
        let mut state = MutantState::default();
        // SAFETY: the handle is open as long as `self`, and the length passed is the size of `state`.
        #[allow(unsafe_code)]
        let status = unsafe {
            NtQueryMutant(self.handle, 0, (&raw mut state).cast(), size_of::<MutantState>() as u32, ptr::null_mut())
        };
        // The count is 1 while the mutex is free, and decreases each time its owner takes it.
        if status == 0 { Ok(state.count <= 0) } else { Err(code_of(status)) }
    }

    pub(crate) fn class(&self) -> Class {
        self.class
    }

    /// Takes the object if it is free. For a mutex, the calling thread becomes the owner.
    pub(crate) fn try_take(&self) -> Result<bool, Code> {
        // SAFETY: the handle is open as long as `self`.
        #[allow(unsafe_code)]
        let result = unsafe { WaitForSingleObject(self.handle, 0) };
        outcome(result, 1).map(|waited| waited == Waited::Taken(0))
    }

    /// Releases the object. For a mutex, the calling thread must be the owner.
    pub(crate) fn release(&self) -> Result<(), Code> {
        // SAFETY: the handle is open as long as `self`.
        #[allow(unsafe_code)]
        let succeeded = unsafe {
            match self.class {
                Class::Mutex => ReleaseMutex(self.handle),
                Class::Event => SetEvent(self.handle),
                Class::Semaphore(_) => ReleaseSemaphore(self.handle, 1, ptr::null_mut()),
            }
        };
        if succeeded == 0 { Err(last_error()) } else { Ok(()) }
    }

    /// Releases a permit, and returns how many were free before.
    pub(crate) fn release_permit(&self) -> Result<i32, Code> {
        let mut before = 0;
        // SAFETY: the handle is open as long as `self`, and `before` outlives the call.
        #[allow(unsafe_code)]
        let succeeded = unsafe { ReleaseSemaphore(self.handle, 1, &raw mut before) };
        if succeeded == 0 { Err(last_error()) } else { Ok(before) }
    }
}

/// The NT `MUTANT_BASIC_INFORMATION` structure.
#[repr(C)]
#[derive(Default)]
struct MutantState {
    count: i32,
    owned_by_caller: u8,
    abandoned: u8,
}

// windows-sys doesn't declare this function. It has existed since Windows NT.
#[cfg_attr(
    target_arch = "x86",
    link(name = "ntdll.dll", kind = "raw-dylib", modifiers = "+verbatim", import_name_type = "undecorated")
)]
#[cfg_attr(not(target_arch = "x86"), link(name = "ntdll.dll", kind = "raw-dylib", modifiers = "+verbatim"))]
#[allow(unsafe_code)]
unsafe extern "system" {
    fn NtQueryMutant(handle: HANDLE, class: i32, state: *mut c_void, length: u32, used: *mut u32) -> NTSTATUS;
}

/// Converts an `NTSTATUS` to a Win32 error code.
pub(crate) fn code_of(status: NTSTATUS) -> Code {
    // SAFETY: the function has no precondition.
    #[allow(unsafe_code)]
    unsafe {
        RtlNtStatusToDosError(status)
    }
}

impl Drop for Object {
    fn drop(&mut self) {
        // SAFETY: `self` owns the handle, and nothing uses the handle afterwards.
        #[allow(unsafe_code)]
        if unsafe { CloseHandle(self.handle) } == 0 {
            logs::debug!(code = last_error(), "can't close a handle");
        }
    }
}

fn create(class: Class, name: *const u16, attributes: *const SECURITY_ATTRIBUTES) -> HANDLE {
    // SAFETY: the name ends with a zero or is null, the attributes are complete or null, and both outlive the call.
    #[allow(unsafe_code)]
    unsafe {
        match class {
            Class::Mutex => CreateMutexW(attributes, 0, name),
            // A named event stands for a lock and starts free. An unnamed one wakes a lock thread and starts unset.
            Class::Event => CreateEventW(attributes, 0, i32::from(!name.is_null()), name),
            Class::Semaphore(permits) => CreateSemaphoreW(attributes, permits, permits, name),
        }
    }
}

fn open(class: Class, name: *const u16) -> HANDLE {
    // SAFETY: the name ends with a zero and outlives the call.
    #[allow(unsafe_code)]
    unsafe {
        match class {
            Class::Mutex => OpenMutexW(SYNCHRONIZATION_SYNCHRONIZE | MUTEX_MODIFY_STATE, 0, name),
            Class::Event => OpenEventW(SYNCHRONIZATION_SYNCHRONIZE | EVENT_MODIFY_STATE, 0, name),
            Class::Semaphore(_) => OpenSemaphoreW(SYNCHRONIZATION_SYNCHRONIZE | SEMAPHORE_MODIFY_STATE, 0, name),
        }
    }
}

/// Waits until one of these objects (at most 64) is free, and takes it. Waits forever if `limit` is `None`.
pub(crate) fn wait(objects: &[&Object], limit: Option<Duration>) -> Result<Waited, Code> {
    let handles: Vec<HANDLE> = objects.iter().map(|object| object.handle).collect();
    let milliseconds = limit.map_or(INFINITE, |limit| {
        // Rounded up, to avoid a tight loop when little time is left.
        u32::try_from(limit.as_micros().div_ceil(1000)).unwrap_or(INFINITE).min(INFINITE - 1)
    });
    let count = u32::try_from(handles.len()).unwrap_or(u32::MAX);
    // SAFETY: the handles are open for as long as the objects are borrowed.
    #[allow(unsafe_code)]
    let result = unsafe { WaitForMultipleObjects(count, handles.as_ptr(), 0, milliseconds) };
    outcome(result, handles.len())
}

/// Converts the return value of a wait for `count` objects.
fn outcome(result: u32, count: usize) -> Result<Waited, Code> {
    let index_from = |first: u32| result.checked_sub(first).map(|index| index as usize).filter(|index| *index < count);
    if result == WAIT_FAILED {
        Err(last_error())
    } else if result == WAIT_TIMEOUT {
        Ok(Waited::TimedOut)
    } else if let Some(index) = index_from(WAIT_OBJECT_0).or_else(|| index_from(WAIT_ABANDONED_0)) {
        Ok(Waited::Taken(index))
    } else {
        Err(result)
    }
}

pub(crate) fn last_error() -> Code {
    // SAFETY: the function has no precondition.
    #[allow(unsafe_code)]
    unsafe {
        GetLastError()
    }
}

/// A pointer to system-allocated memory, to be freed with `LocalFree`.
pub(crate) type Memory = *mut c_void;
