//! Changes the command line that `ps` shows for this process, and for those that it forks later.

use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;

/// Replaces the arguments `old` with `new`, which must have the same length. Call it before starting any thread.
///
/// Only Linux's `/proc` says where the arguments are. Without it, they stay as they are.
pub(crate) fn overwrite_arguments(old: &[OsString], new: &[OsString]) {
    let old = joined(old);
    let new = joined(new);
    if old == new || old.len() != new.len() {
        return;
    }
    let Some(area) = argument_area() else { return };

    #[expect(unsafe_code, reason = "the standard library gives only copies of the arguments")]
    // SAFETY: the kernel has put the arguments at these addresses, in writable memory that lasts as long as the
    // process. Nothing refers to them, and this process has one thread.
    let shown =
        unsafe { std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut(area.start), area.len()) };
    // If the dynamic loader was started as a program, its own arguments come first.
    if shown.ends_with(&old) {
        shown[area.len() - old.len()..].copy_from_slice(&new);
    }
}

/// Returns the arguments as the kernel stores them: each with a NUL after it.
fn joined(arguments: &[OsString]) -> Vec<u8> {
    arguments.iter().flat_map(|argument| argument.as_bytes().iter().copied().chain([0])).collect()
}

/// Returns the addresses in the fields `arg_start` and `arg_end` of `/proc/self/stat`. Emulators report zeros.
fn argument_area() -> Option<Range<usize>> {
    const FIELDS_BETWEEN_NAME_AND_START: usize = 45;

    if !cfg!(all(target_os = "linux", not(pilotman_portable))) {
        return None;
    }
    let stat = std::fs::read("/proc/self/stat").ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The name may contain anything, but nothing after it contains a parenthesis.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(FIELDS_BETWEEN_NAME_AND_START);
    let start = fields.next()?.parse().ok()?;
    let end = fields.next()?.parse().ok()?;
    (0 < start && start < end).then_some(start..end)
}
