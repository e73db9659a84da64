//! What 0.1.1 added to `pilotman-file`.

use std::fmt::Debug;
use std::path::{Path, PathBuf};

use compat_support::{implements, typed};
use pilotman::file::{FallbackBackend, FileBackend, FileOptions};
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::{Backend, LocalBackend, RecordStore};
use pilotman_core::{Fence, Result};

pub fn fallback_backend() {
    implements!(FallbackBackend: Backend + Debug + LocalBackend + RecordStore);
}

pub fn file_backend() {
    implements!(FileBackend: RecordStore);
}

pub fn file_backend_with_fallback(this: FileBackend, directory: impl Into<PathBuf>) {
    typed::<Result<FallbackBackend>>(FileBackend::with_fallback(this, directory));
}

pub fn file_options() {
    let _: fn(&FileOptions) -> &u32 = |value| &value.leave_free;
    let _: fn(&str) -> Result<FileOptions> = FileOptions::from_url;
    let _: fn(FileOptions, u32) -> FileOptions = FileOptions::leave_free;
}

const _: UrlFormat = pilotman::file::URL_FORMAT;

pub fn fence_admit(path: impl AsRef<Path>, fence: &Fence) {
    typed::<Result<()>>(pilotman::file::fence::admit(path, fence));
}

pub fn fence_write(path: impl AsRef<Path>, fence: &Fence, contents: impl AsRef<[u8]>) {
    typed::<Result<()>>(pilotman::file::fence::write(path, fence, contents));
}
