//! Checks whether the lock directory is configured safely.

use std::path::Path;

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use crate::disk::{directory, mounts, sys};
use crate::shared::Shared;
use crate::wakeup::events;

/// Reports whether a missing directory can be created.
pub(crate) fn diagnose_missing(path: &Path) -> Result<Finding> {
    directory::refuse_dangling_link(path)?;
    let ancestor = path.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(path);
    Ok(match sys::check_writable(ancestor) {
        Ok(()) => Finding::fine("use", format!("{} does not exist yet; the first lock creates it", path.display())),
        Err(errno) => {
            let why = std::io::Error::from(errno);
            let message =
                format!("{} does not exist and can't be created in {}: {why}", path.display(), ancestor.display());
            Finding::problem("use", message)
                .advice("create it for the user that runs the jobs, or use another directory")
        }
    })
}

/// Reports the problems of an existing directory.
pub(crate) fn diagnose(shared: &Shared) -> Result<Vec<Finding>> {
    let path = &shared.options.directory;
    let mut findings = vec![Finding::fine("use", "the lock directory is usable")];
    let directory = directory::open_or_create(path, shared.trust)?;
    if cfg!(all(target_os = "linux", not(pilotman_portable)))
        && let Err(errno) = events::check(sys::borrow(&directory))
    {
        findings.push(
            Finding::warning(
                "events",
                format!(
                    "file events are not available ({}): holders notice a lost lock after up to a second, and waiters \
                     poll",
                    std::io::Error::from(errno)
                ),
            )
            .advice("mount /proc, and raise fs.inotify.max_user_instances and fs.inotify.max_user_watches"),
        );
    }
    if sys::is_full(path) {
        findings.push(
            Finding::warning(
                "space",
                format!("the file system containing {} is full: new locks may fail", path.display()),
            )
            .advice("free some space or inodes there"),
        );
    }
    Ok(findings)
}

/// Reports a location in which locks may not exclude each other. The directory need not exist.
pub(crate) fn diagnose_location(shared: &Shared) -> Option<Finding> {
    /// Leaves room for a separator and a name of 64 characters within `MAX_PATH`.
    const MAX_DOTNET_DIRECTORY: usize = 194;

    let path = &shared.options.directory;
    if cfg!(windows) {
        let message = "the directory's path is so long that .NET Framework may lock files with other names";
        let is_long = path.to_string_lossy().encode_utf16().count() > MAX_DOTNET_DIRECTORY;
        return is_long
            .then(|| Finding::note("location", message).advice("to share locks with .NET, use a shorter path"));
    }
    mounts::diagnose(path, shared.allows_unsafe_mount())
}
