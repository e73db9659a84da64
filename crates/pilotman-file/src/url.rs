//! Parses `file://` URLs into backend options.

use std::path::Path;
use std::sync::Arc;

use pilotman_core::address::{Address, UrlFormat, split_scheme};
use pilotman_core::backend::Backend;
use pilotman_core::{Error, Result};

use crate::disk::sys;
use crate::{FileBackend, FileOptions};

/// The forms and options of `file://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "file",
    schemes: &["file"],
    forms: &[("file:///DIRECTORY", "Lock files in this directory, for the processes of this machine.")],
    options: &[OPTIONS],
    parse,
    create,
};

pilotman_core::url_options! {
    const OPTIONS;
    /// How lock names become file names: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// Lets several users share the directory.
    SHARED = "shared", default "`false`";
    /// Records the holder in a file next to the lock. This costs a few writes for each hold.
    RECORD_HOLDER = "record-holder", default "`false`";
    /// The command name to store in the holder record.
    HOLDER_COMMAND = "holder-command", default "the program's name";
    /// Flushes each fencing token to the disk, for a machine whose clock may go back in a power failure.
    DURABLE_TOKENS = "durable-tokens", default "`false`";
    /// The share of time for which a contended mutex stays free for programs that poll, such as `20%`.
    LEAVE_FREE = "leave-free", default "0";
    /// A second directory. Once it exists and belongs to this user, each lock is also acquired there.
    FALLBACK = "fallback";
}

impl FileOptions {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a per-lock option such as `lease`. The `fallback`
    /// option is refused too: call [`FileBackend::with_fallback`] instead.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn parse(text: &str) -> Result<Address> {
    // The URL parser would turn a missing path into the root directory.
    if let Some((_, rest)) = split_scheme(text)
        && !rest.split(['?', '#']).next().is_some_and(|path| path.contains(['/', '\\']))
    {
        return Err(Error::misconfigured("this file:// URL names no directory")
            .with_advice("use the form file:///var/lib/myjob/locks, and check for unset shell variables")
            .with_backend("file"));
    }
    // The parser would also turn the path of a share into a local one.
    if cfg!(windows) && split_scheme(text).is_some_and(|(_, rest)| rest.replace('\\', "/").starts_with("//")) {
        return Err(Error::misconfigured("a file:// URL can't name a network share")
            .with_advice("use a local directory, as in file:///C:/locks, or a backend with a server")
            .with_backend("file"));
    }
    Address::parse(text)
}

fn read(address: &mut Address) -> Result<FileOptions> {
    let is_local = matches!(address.url.host_str(), None | Some("" | "localhost"));
    let mut url = address.url.clone();
    // The drive of the working directory would give jobs in different directories different locks.
    if url.to_file_path().is_err()
        && let Some(drive) = sys::system_drive()
    {
        url.set_path(&format!("/{drive}:{}", url.path()));
    }
    let directory = url.to_file_path().ok().filter(|_| is_local).ok_or_else(|| {
        Error::misconfigured("a file:// URL needs the absolute path of a local directory")
            .with_advice("write three slashes: file:///var/lib/myjob/locks")
    })?;
    let query = &mut address.query;
    let mut options = FileOptions::new(directory);
    if let Some(names) = query.take_names(NAMES)? {
        options = options.names(names);
    }
    if let Some(shared) = query.take_bool(SHARED)? {
        options = options.shared(shared);
    }
    if let Some(record) = query.take_bool(RECORD_HOLDER)? {
        options = options.record_holder(record);
    }
    if let Some(command) = query.take(HOLDER_COMMAND) {
        options = options.holder_command(command);
    }
    if let Some(durable) = query.take_bool(DURABLE_TOKENS)? {
        options = options.durable_tokens(durable);
    }
    if let Some(percent) = query.take_share(LEAVE_FREE)? {
        options = options.leave_free(percent);
    }
    Ok(options)
}

fn create(address: &mut Address) -> Result<Arc<dyn Backend>> {
    let options = read(address)?;
    let fallback = address.query.take(FALLBACK);
    // With a relative path, jobs in different working directories would use different locks.
    if fallback.as_ref().is_some_and(|directory| Path::new(directory).is_relative()) {
        return Err(Error::misconfigured("the option fallback needs an absolute path")
            .with_advice("write it as in fallback=/var/tmp/myjob-locks"));
    }
    let backend = FileBackend::new(options)?;
    Ok(match fallback {
        Some(directory) => Arc::new(backend.with_fallback(directory)?),
        None => Arc::new(backend),
    })
}
