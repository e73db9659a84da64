//! Recognizes the mounts on which `flock` doesn't keep a second holder out. Only Linux has the table that this reads.

use std::path::Path;

use pilotman_core::backend::Finding;
use pilotman_core::{Error, Result};

pub(crate) const ADVICE: &str = "use a local disk, or between machines a backend with a server";
/// Linux resolves no longer path. Trying each ancestor of a huge one would take quadratic time.
const MAX_PATH_BYTES: usize = 4096;

/// What is wrong with the locks of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Danger {
    /// `flock` can succeed twice.
    DockerDesktop,
    /// A lock ends when its machine closes any descriptor of the file. With `nobrl`, it never reaches the server.
    Smb,
    /// Locks never leave the machine on this kind of mount.
    LocalLocks(&'static str),
    /// Locks hold, but the next holder can read an old token or record.
    Gluster,
    /// It depends on the program or the host behind this kind of mount.
    Unknown(&'static str),
}

/// Fails if locks in `directory` are known to be unsafe.
pub(crate) fn check(directory: &Path) -> Result<()> {
    match Danger::at(directory).filter(|danger| danger.rules_out(directory)) {
        Some(danger) => Err(Error::misconfigured(danger.describe(directory)).with_advice(danger.way_out())),
        None => Ok(()),
    }
}

/// Reports a dangerous mount. It is a problem if it makes [`check`] fail and isn't waived.
pub(crate) fn diagnose(directory: &Path, is_waived: bool) -> Option<Finding> {
    let danger = Danger::at(directory)?;
    let what = danger.describe(directory);
    Some(if danger.rules_out(directory) && !is_waived {
        Finding::problem("location", what).advice(danger.way_out())
    } else {
        Finding::warning("location", what).advice(danger.advice())
    })
}

/// Returns whether this is a directory of the command's default backend. Programs name it in a URL to share its locks.
fn is_default(directory: &Path) -> bool {
    let user = directory.to_str().and_then(|path| path.strip_prefix("/var/tmp/pilotman-"));
    directory.ends_with(".local/state/pilotman/locks") || user.is_some_and(|id| id.parse::<u32>().is_ok())
}

impl Danger {
    /// Returns the danger of the mount that has `path`, which need not exist.
    pub(crate) fn at(path: &Path) -> Option<Self> {
        // An automounter mounts a directory only when something in it is looked up, so do that before reading the table.
        let inside = path.join(".pilotman-mount");
        let mut ancestors = inside.ancestors().filter(|ancestor| ancestor.as_os_str().len() <= MAX_PATH_BYTES);
        let real_path = ancestors.find_map(|ancestor| ancestor.canonicalize().ok())?;
        let table = std::fs::read("/proc/self/mounts").ok()?;
        Self::in_table(&real_path, &String::from_utf8_lossy(&table))
    }

    /// Each line of `table` has a source, a mount point, a type and options.
    fn in_table(path: &Path, table: &str) -> Option<Self> {
        let mounts_above = table.lines().filter_map(|line| {
            let mut fields = line.split(' ').skip(1);
            let point = fields.next()?.replace(r"\040", " ");
            let (kind, options) = (fields.next()?, fields.next()?);
            path.starts_with(&point).then_some((point.len(), kind, options))
        });
        // Of two mounts on one point, this returns the later one, which hides the other.
        let (_, kind, options) = mounts_above.max_by_key(|(length, ..)| *length)?;
        Self::of_mount(kind, options)
    }

    fn of_mount(kind: &str, options: &str) -> Option<Self> {
        // The option `nolock` shows as `local_lock=all`.
        let has = |wanted: &str| options.split(',').any(|option| option == wanted);
        let has_local_locks = has("local_lock=all") || has("local_lock=flock");
        match kind {
            "fakeowner" | "fuse.grpcfuse" => Some(Self::DockerDesktop),
            "cifs" | "smb3" => Some(Self::Smb),
            "nfs" | "nfs4" if has_local_locks => Some(Self::LocalLocks("NFS with local locks")),
            "lustre" if has("localflock") => Some(Self::LocalLocks("Lustre with localflock")),
            "gfs2" if has("localflocks") => Some(Self::LocalLocks("GFS2 with localflocks")),
            "ocfs2" if has("localflocks") => Some(Self::LocalLocks("OCFS2 with localflocks")),
            "fuse.sshfs" => Some(Self::LocalLocks("sshfs")),
            "vboxsf" => Some(Self::LocalLocks("a shared folder of VirtualBox")),
            "pvfs2" => Some(Self::LocalLocks("OrangeFS")),
            "fuse.glusterfs" => Some(Self::Gluster),
            // The root of a rootless container, which nobody else mounts.
            "fuse.fuse-overlayfs" => None,
            // Also the volumes of gVisor.
            "9p" => Some(Self::Unknown("9p")),
            "virtiofs" => Some(Self::Unknown("virtiofs")),
            "gpfs" => Some(Self::Unknown("GPFS")),
            "beegfs" => Some(Self::Unknown("BeeGFS")),
            _ if kind == "fuse" || kind.starts_with("fuse.") => Some(Self::Unknown("FUSE")),
            _ => None,
        }
    }

    fn rules_out(self, directory: &Path) -> bool {
        match self {
            Self::DockerDesktop | Self::Smb => true,
            // The default backend is meant for one machine, even if the home directory is on a file server.
            Self::LocalLocks(_) | Self::Gluster => !is_default(directory),
            Self::Unknown(_) => false,
        }
    }

    fn describe(self, directory: &Path) -> String {
        let what = match self {
            Self::DockerDesktop => "in a shared folder of Docker Desktop, where two processes can hold one lock",
            Self::Smb => "on SMB, where two processes can hold one lock",
            Self::LocalLocks(kind) => &format!("on {kind}, where a lock doesn't exclude other machines"),
            Self::Gluster => "on GlusterFS, where fencing tokens and the runs of jobs can repeat",
            Self::Unknown(kind) => &format!("on {kind}, whose locks may not exclude other machines or sandboxes"),
        };
        format!("{} is {what}", directory.display())
    }

    fn advice(self) -> &'static str {
        if self == Self::DockerDesktop { "use a named volume" } else { ADVICE }
    }

    fn way_out(self) -> String {
        format!("{}, or accept the risk with allow=mount", self.advice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_and_latest_mount_counts() {
        let table = "overlay / overlay rw 0 0\n\
                     /run/host_mark/Users /my\\040app fakeowner rw,fakeowner 0 0\n\
                     /dev/vda1 /my\\040app/volume ext4 rw 0 0\n\
                     systemd-1 /share autofs rw 0 0\n\
                     //server/share /share cifs rw 0 0\n";
        let danger = |path| Danger::in_table(Path::new(path), table);
        assert_eq!(
            ["/my app/locks", "/my app/volume/locks", "/my apps", "/", "/share/locks"].map(danger),
            [Some(Danger::DockerDesktop), None, None, None, Some(Danger::Smb)]
        );
    }

    #[test]
    fn only_the_directories_of_the_default_backend_count_as_default() {
        let paths =
            ["/home/ada/.local/state/pilotman/locks", "/var/tmp/pilotman-1000", "/var/tmp/pilotman-jobs", "/locks"];
        assert_eq!(paths.map(|path| is_default(Path::new(path))), [true, true, false, false]);
    }

    #[test]
    fn huge_path_has_the_danger_of_its_root() {
        let huge = "/missing".repeat(100_000);
        assert_eq!(Danger::at(Path::new(&huge)), Danger::at(Path::new("/")));
    }
}
