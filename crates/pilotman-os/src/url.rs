//! Parses `os://` URLs into backend options.

use std::sync::Arc;

use pilotman_core::address::{Address, UrlFormat};
use pilotman_core::{Error, Result};

use crate::{OsBackend, OsOptions, Scope};

/// The forms and options of `os://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "os",
    schemes: &["os"],
    forms: &[("os://", "The fastest locks for the processes of this machine, on Linux and Windows.")],
    options: &[OPTIONS],
    parse: Address::parse,
    create: |address| Ok(Arc::new(OsBackend::new(read(address)?)?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// How lock names become physical names: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// Lets all users of the machine share the locks.
    SHARED = "shared", default "`false`";
    /// Linux: the directory of the lock table.
    DIRECTORY = "directory", default "`/dev/shm`";
    /// Windows: `machine` shares the locks among all sessions, `session` only within this one.
    SCOPE = "scope", default "`machine`";
    /// Windows: who can open the objects, as a security descriptor in SDDL.
    SECURITY = "security", default "this user";
    /// Windows: mutexes and semaphores use the kernel objects of the .NET library.
    DOTNET_COMPATIBLE = "dotnet-compatible", default "`false`";
}

impl OsOptions {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a per-lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<OsOptions> {
    let is_empty = matches!(address.url.host_str(), None | Some("")) && matches!(address.url.path(), "" | "/");
    if !is_empty {
        return Err(Error::misconfigured("an os:// URL can't have a host or a path, because its locks are local")
            .with_advice("use os://, or os://?directory=/dev/shm to choose a directory"));
    }
    let query = &mut address.query;
    let mut options = OsOptions::new();
    if let Some(names) = query.take_names(NAMES)? {
        options = options.names(names);
    }
    if let Some(shared) = query.take_bool(SHARED)? {
        options = options.shared(shared);
    }
    if let Some(directory) = query.take(DIRECTORY) {
        options = options.directory(directory);
    }
    if let Some(compatible) = query.take_bool(DOTNET_COMPATIBLE)? {
        options = options.dotnet_compatible(compatible);
    }
    if let Some(security) = query.take(SECURITY) {
        options = options.security(security);
    }
    match query.take_word(SCOPE).as_deref() {
        None => {}
        Some("machine") => options = options.scope(Scope::Machine),
        Some("session") => options = options.scope(Scope::Session),
        Some(_) => return Err(Error::misconfigured("the option 'scope' must be machine or session")),
    }
    Ok(options)
}
