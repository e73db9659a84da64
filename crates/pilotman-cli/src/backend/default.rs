//! The default backend: files in a per-user directory that doesn't depend on the environment.
//!
//! `HOME` and `XDG_STATE_HOME` differ between cron, systemd and a shell. Jobs that use different directories don't
//! exclude each other, so the home directory is always read from the passwd database. On Windows, it comes from the
//! account of the process.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::exit::Failure;

/// The kind of the default backend. It is the one backend whose locks a process can inherit through a descriptor.
pub(crate) const KIND: &str = "file";

/// The lock directory, relative to the home directory.
#[cfg(unix)]
const DIRECTORY_IN_HOME: &str = ".local/state/pilotman/locks";

/// Where the default backend keeps its files.
pub(super) struct Location {
    pub(super) url: String,
    /// `None` on Windows.
    directory: Option<PathBuf>,
    fallback: Option<PathBuf>,
    /// A home on tmpfs may be a private mount that other jobs can't see.
    #[cfg(unix)]
    is_home_on_tmpfs: bool,
}

impl Location {
    /// Returns the directories in which a lock is taken. The fallback counts once it exists.
    pub(super) fn directories_in_use(&self) -> Vec<PathBuf> {
        self.directory.iter().chain(self.fallback.iter().filter(|fallback| fallback.is_dir())).cloned().collect()
    }
}

#[cfg(unix)]
impl Location {
    pub(super) fn find() -> Result<Self, Failure> {
        use nix::unistd::{Uid, User};
        use pilotman::pilotman_core::backend::parent_namespace_uid;

        let uid = Uid::effective();
        let user = match User::from_uid(uid) {
            // A minimal container has no user database. Any other failure might hide a home that other jobs use.
            Err(nix::errno::Errno::ENOENT) if !Path::new("/etc/passwd").exists() => None,
            user => user.map_err(|error| Failure::system("can't look up the user", error))?,
        };
        let home = user.map(|user| user.dir);
        let (directory, fallback) = directories(home.as_deref(), uid.as_raw(), parent_namespace_uid(uid.as_raw()));
        let option = fallback.as_deref().map(|path| format!("?fallback={}", encode(path))).unwrap_or_default();
        let url = format!("file://{}{option}", encode(&directory));
        Ok(Self { url, directory: Some(directory), fallback, is_home_on_tmpfs: home.as_deref().is_some_and(is_tmpfs) })
    }

    /// Creates the fallback directory if other jobs may not see this home, so that all take their locks there too.
    pub(super) fn prepare(&self) {
        use std::os::unix::fs::{DirBuilderExt, PermissionsExt};

        let Some(fallback) = self.fallback.as_deref().filter(|_| self.is_home_on_tmpfs) else { return };
        // Ignore a failure: the other jobs couldn't use the fallback either.
        if std::fs::DirBuilder::new().mode(0o700).create(fallback).is_ok() {
            // The umask may have removed bits from the mode.
            let _ = std::fs::set_permissions(fallback, std::fs::Permissions::from_mode(0o700));
        }
    }
}

#[cfg(windows)]
impl Location {
    pub(super) fn find() -> Result<Self, Failure> {
        let profile = crate::platform::profile_directory().map_err(|error| {
            let variable = super::VARIABLE;
            let message = format!("can't find the user's profile: {error}; pass --backend URL or set {variable}");
            Failure::new(crate::exit::Code::Misconfigured, message)
        })?;
        let profile = encode_bytes(profile.replace('\\', "/").as_bytes()).replacen("%3A", ":", 1);
        Ok(Self { url: format!("file:///{profile}/AppData/Local/pilotman/locks"), directory: None, fallback: None })
    }
}

/// Returns the lock directory and its fallback.
///
/// The lock directory is in the user's home, and the fallback is in `/var/tmp`. A process whose home is missing or
/// hidden uses the directory in `/var/tmp` as its lock directory. Once the fallback exists, locks are taken in both
/// directories. An unwritable home is still chosen, and causes an error later. `outer_uid` is the user's id in the
/// parent user namespace.
#[cfg(unix)]
fn directories(home: Option<&Path>, uid: u32, outer_uid: u32) -> (PathBuf, Option<PathBuf>) {
    use std::os::unix::fs::MetadataExt;

    let is_usable_home = |home: &&Path| {
        home.is_absolute()
            && home.metadata().is_ok_and(|meta| meta.is_dir() && meta.uid() == uid && home.parent().is_some())
            && !is_hidden(home)
    };
    let in_tmp = |uid| PathBuf::from(format!("/var/tmp/pilotman-{uid}"));
    match home.filter(is_usable_home) {
        Some(home) => (home.join(DIRECTORY_IN_HOME), Some(in_tmp(outer_uid))),
        // A job that can't read `/proc` names the directory after the uid inside the user namespace. Use that
        // directory as the fallback, so that such a job is excluded too.
        None => (in_tmp(outer_uid), (uid != outer_uid).then(|| in_tmp(uid))),
    }
}

/// Returns whether the home is read-only and lacks the lock directory, as when it is hidden by systemd's
/// `ProtectHome=`.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn is_hidden(home: &Path) -> bool {
    use nix::sys::statfs::statfs;
    use nix::sys::statvfs::FsFlags;

    statfs(home).is_ok_and(|system| system.flags().contains(FsFlags::ST_RDONLY))
        && !home.join(DIRECTORY_IN_HOME).exists()
}

/// Returns whether the default directory leads into the private `AppData` that Windows gives a Store application and
/// the programs that it starts. A directory that doesn't exist yet shows nothing.
pub(crate) fn is_redirected(url: &str) -> bool {
    let address = url.split('?').next().unwrap_or_default();
    let path = address.trim_start_matches(if cfg!(windows) { "file:///" } else { "file://" });
    std::fs::canonicalize(&*percent_decode_str(path).decode_utf8_lossy())
        .is_ok_and(|real| real.ends_with("LocalCache/Local/pilotman/locks"))
}

/// Returns whether the home is on a tmpfs. Such a mount might be hiding the real home.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn is_tmpfs(home: &Path) -> bool {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};

    statfs(home).is_ok_and(|system| system.filesystem_type() == TMPFS_MAGIC)
}

#[cfg(all(unix, any(not(target_os = "linux"), pilotman_portable)))]
fn is_hidden(_: &Path) -> bool {
    false
}

#[cfg(all(unix, any(not(target_os = "linux"), pilotman_portable)))]
fn is_tmpfs(_: &Path) -> bool {
    false
}

/// Percent-encodes a path for a URL.
#[cfg(unix)]
fn encode(path: &Path) -> String {
    use std::os::unix::ffi::OsStrExt;
    encode_bytes(path.as_os_str().as_bytes())
}

fn encode_bytes(bytes: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
    percent_encode(bytes, ESCAPED).to_string()
}

/// Adds the options that record `program` as the holder, if the backend has them and the URL doesn't set them.
pub(crate) fn with_holder(url: String, program: &OsStr) -> String {
    const MAX_NAME_CHARS: usize = 60;
    let mut options =
        pilotman::unstable::url_format(&url).into_iter().flat_map(|format| format.options.iter().copied().flatten());
    if !options.any(|option| option.names == ["holder-command"]) || url.contains('#') {
        return url;
    }
    // Omit the arguments: they may contain secrets, and others can read the record.
    let name = Path::new(program).file_name().unwrap_or(program).to_string_lossy();
    let name: String = name.chars().filter(|c| !c.is_control()).take(MAX_NAME_CHARS).collect();
    let (address, query) = url.split_once('?').unwrap_or((&url, ""));
    let mut pairs: Vec<&str> = query.split('&').filter(|pair| !pair.is_empty()).collect();
    let has_option = |key| pairs.iter().any(|pair| pair.split('=').next() == Some(key));
    let command = format!("holder-command={}", encode_bytes(name.as_bytes()));
    let defaults = [("record-holder", "record-holder=true"), ("holder-command", &command)];
    let missing: Vec<&str> =
        defaults.into_iter().filter_map(|(key, pair)| (!has_option(key)).then_some(pair)).collect();
    pairs.extend(missing);
    format!("{address}?{}", pairs.join("&"))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn locks_are_in_home_if_user_owns_it() {
        use std::os::unix::fs::MetadataExt;
        let home = tempfile::tempdir().unwrap();
        let uid = home.path().metadata().unwrap().uid();
        let in_tmp = |uid: u32| PathBuf::from(format!("/var/tmp/pilotman-{uid}"));
        let in_home = home.path().join(DIRECTORY_IN_HOME);
        assert_eq!(directories(Some(home.path()), uid, uid), (in_home, Some(in_tmp(uid))));

        assert_eq!(directories(Some(home.path()), 4242, 4242), (in_tmp(4242), None), "the home of somebody else");
        for home in ["/nonexistent", "/", "", "home", "/dev/null"] {
            assert_eq!(directories(Some(Path::new(home)), 4242, 4242), (in_tmp(4242), None), "{home}");
        }
        assert_eq!(directories(None, 0, 4242), (in_tmp(4242), Some(in_tmp(0))), "root in a user namespace");
    }

    #[test]
    fn private_app_data_is_detected() {
        let profile = tempfile::tempdir().unwrap();
        let path = |relative: &str| profile.path().join(relative);
        for directory in ["plain/pilotman/locks", "Packages/App/LocalCache/Local/pilotman/locks"] {
            std::fs::create_dir_all(path(directory)).unwrap();
        }
        std::os::unix::fs::symlink(path("Packages/App/LocalCache/Local"), path("in app")).unwrap();
        let url = |local: &str| format!("file://{}/pilotman/locks?record-holder=true", encode(&path(local)));
        assert_eq!(["in app", "plain", "absent"].map(|local| is_redirected(&url(local))), [true, false, false]);
    }

    #[test]
    fn paths_are_encoded() {
        assert_eq!(encode(Path::new("/home/a b/ü?x=1#%&+")), "/home/a%20b/%C3%BC%3Fx%3D1%23%25%26%2B");
    }

    #[test]
    fn holder_is_recorded_unless_the_url_says_otherwise() {
        let recorded = |url: &str| with_holder(url.into(), "/usr/bin/my job.sh".as_ref());
        assert_eq!(recorded("file:///a"), "file:///a?record-holder=true&holder-command=my%20job.sh");
        assert_eq!(
            recorded("FILE:///a?names=strict&record-holder=false"),
            "FILE:///a?names=strict&record-holder=false&holder-command=my%20job.sh"
        );
        for url in ["file:///a?record-holder=false&holder-command=x", "memory://", "redis://h?x=1", "fil", ""] {
            assert_eq!(recorded(url), url);
        }
    }
}
