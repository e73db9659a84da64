//! Lists the mutexes in a namespace, from the kernel's object directory.

use std::ffi::c_void;
use std::ptr;

use pilotman_core::Result;
use pilotman_core::unstable::logs;
use windows_sys::Wdk::Foundation::OBJECT_ATTRIBUTES;
use windows_sys::Wdk::Storage::FileSystem::{NtOpenDirectoryObject, NtQueryDirectoryObject};
use windows_sys::Win32::Foundation::{CloseHandle, HANDLE, NTSTATUS, STATUS_NO_MORE_ENTRIES, UNICODE_STRING};

use super::failure::failed;
use super::object::{code_of, last_error};

/// The right to list a directory.
const LIST_ACCESS: u32 = 1;
/// The kernel's name for mutexes.
const MUTEX_KIND: &str = "Mutant";
/// The maximum number of objects to read. A typical system has a few thousand.
const MAX_OBJECTS: usize = 1 << 20;
/// The size of the buffer in 64-bit words: enough for two names of the maximum length.
const BUFFER_WORDS: usize = 2 * 65_536 / 8 + 64;

/// An object as the kernel describes it. The characters of both strings follow this entry in the buffer.
#[repr(C)]
#[derive(Clone, Copy)]
struct ObjectEntry {
    name: UNICODE_STRING,
    kind: UNICODE_STRING,
}

struct Directory(HANDLE);

impl Drop for Directory {
    fn drop(&mut self) {
        // SAFETY: this owns the handle, and nothing uses it afterwards.
        #[allow(unsafe_code)]
        if unsafe { CloseHandle(self.0) } == 0 {
            logs::debug!(code = last_error(), "can't close a handle");
        }
    }
}

/// Returns the names of the mutexes in a directory such as `\BaseNamedObjects`. May omit objects that are created or
/// closed meanwhile.
pub(crate) fn mutexes(path: &str) -> Result<Vec<String>> {
    let fail = |status: NTSTATUS| failed("can't list the kernel objects in", path, code_of(status));
    let directory = open(path).map_err(fail)?;
    let mut buffer = vec![0_u64; BUFFER_WORDS];
    let mut context = 0;
    let mut found = Vec::new();
    for number in 0..MAX_OBJECTS {
        // SAFETY: the directory is open. The buffer has the given length, and is aligned for what the call writes.
        #[allow(unsafe_code)]
        let status = unsafe {
            NtQueryDirectoryObject(
                directory.0,
                buffer.as_mut_ptr().cast(),
                (BUFFER_WORDS * 8) as u32,
                // Wine supports only one object at a time.
                u8::from(true),
                u8::from(number == 0),
                &raw mut context,
                ptr::null_mut(),
            )
        };
        match status {
            0 => {}
            STATUS_NO_MORE_ENTRIES => break,
            status => return Err(fail(status)),
        }
        // SAFETY: the call has written an entry to the start of the buffer, which is larger than an entry and aligned
        // to 8 bytes.
        #[allow(unsafe_code)]
        let entry = unsafe { *buffer.as_ptr().cast::<ObjectEntry>() };
        if read_string(&buffer, entry.kind).as_deref() == Some(MUTEX_KIND) {
            // Skip names that are not Unicode: pilotman creates none.
            found.extend(read_string(&buffer, entry.name));
        }
    }
    Ok(found)
}

fn open(path: &str) -> Result<Directory, NTSTATUS> {
    let mut wide: Vec<u16> = path.encode_utf16().collect();
    let length = (wide.len() * 2) as u16;
    let name = UNICODE_STRING { Length: length, MaximumLength: length, Buffer: wide.as_mut_ptr() };
    let attributes = OBJECT_ATTRIBUTES {
        Length: size_of::<OBJECT_ATTRIBUTES>() as u32,
        RootDirectory: ptr::null_mut(),
        ObjectName: &raw const name,
        Attributes: 0,
        SecurityDescriptor: ptr::null(),
        SecurityQualityOfService: ptr::null(),
    };
    let mut handle: HANDLE = ptr::null_mut();
    // SAFETY: the attributes are complete, and all that they refer to outlives the call.
    #[allow(unsafe_code)]
    let status = unsafe { NtOpenDirectoryObject(&raw mut handle, LIST_ACCESS, &raw const attributes) };
    if status == 0 { Ok(Directory(handle)) } else { Err(status) }
}

/// Reads a string from the buffer. Returns `None` if it is out of bounds or not valid UTF-16.
fn read_string(buffer: &[u64], entry: UNICODE_STRING) -> Option<String> {
    let units = usize::from(entry.Length) / 2;
    let start = (entry.Buffer as *const c_void as usize).checked_sub(buffer.as_ptr() as usize)?;
    if start % 2 != 0 || start + units * 2 > size_of_val(buffer) {
        return None;
    }
    // SAFETY: the check above shows that the string lies within the buffer, and every bit pattern is a valid `u16`.
    #[allow(unsafe_code)]
    let units = unsafe { std::slice::from_raw_parts(entry.Buffer.cast_const(), units) };
    String::from_utf16(units).ok()
}
