//! The system calls. Each system implements the items that this page exports.
//!
//! A [`Handle`] stands for a file, and can hold one shared or exclusive lock on it until it is unlocked or dropped. Two
//! handles exclude each other even within a process. Locking a removed file succeeds but excludes nobody, so callers
//! check [`is_at`] or [`is_linked`] afterwards.

#[cfg_attr(unix, path = "unix/mod.rs")]
#[cfg_attr(windows, path = "windows/mod.rs")]
mod system;

pub(crate) use system::directory::{canonicalize, check_writable, create_directory, is_full, open_directory};
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
pub(crate) use system::directory::{file_type, mode};
pub(crate) use system::failure::{Errno, classify};
pub(crate) use system::file::{
    Fd, Handle, borrow, check_file_size_limit, flush, id_at, id_of_directory, info, is_at, is_dropped_by_server,
    is_linked, outlast_brief_opens, read_at, refresh, remove, remove_locked, set_len, touch, try_lock, unlock,
    write_at,
};
pub(crate) use system::open::{create, open_in, protect_from_cleaners};
pub(crate) use system::replace::{create_like, flush_name, lock_fence, replace};
#[cfg(feature = "url")]
pub(crate) use system::system_drive;
pub(crate) use system::{
    CAN_REMOVE_HELD_FILE, OwnedRawPath, RawPath, host, is_file_name_kept, may_remove, raw_path, user_id,
};

pub(crate) type Result<T> = std::result::Result<T, Errno>;

/// What the system knows about a file.
pub(crate) struct FileInfo {
    pub(crate) id: crate::disk::file::FileId,
    /// The number of names that the file has.
    pub(crate) links: u64,
    pub(crate) size: u64,
    /// The modification time in milliseconds since 1970.
    pub(crate) modified_millis: u64,
}
