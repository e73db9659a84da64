//! Recognizes the mounts on which `flock` doesn't keep a second holder out. Only Linux has the table that this reads.

use std::path::Path;

use pilotman_core::backend::Finding;

pub(crate) const ADVICE: &str = "use a local disk, or between machines a backend with a server";

/// What is wrong with the locks of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Danger {
    /// `flock` can succeed twice.
    DockerDesktop,
    /// A lock ends when its machine closes any descriptor of the file. With `nobrl`, it never reaches the server.
    Smb,
    /// The mount's options keep locks from the server.
    NfsWithLocalLocks,
    /// Locks never reach the server.
    Sshfs,
    /// Locks hold, but the next holder can read an old token or record.
    Gluster,
    /// It depends on the program or the host behind this kind of mount.
    Unknown(&'static str),
}

impl Danger {
    /// Returns the danger of the mount that has `path`, which need not exist.
    pub(crate) fn at(path: &Path) -> Option<Self> {
        let table = std::fs::read("/proc/self/mounts").ok()?;
        let real_path = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok())?;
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
        let has_local_locks = options.split(',').any(|option| matches!(option, "local_lock=all" | "local_lock=flock"));
        match kind {
            "fakeowner" | "fuse.grpcfuse" => Some(Self::DockerDesktop),
            "cifs" | "smb3" => Some(Self::Smb),
            "nfs" | "nfs4" if has_local_locks => Some(Self::NfsWithLocalLocks),
            "fuse.sshfs" => Some(Self::Sshfs),
            "fuse.glusterfs" => Some(Self::Gluster),
            // The root of a rootless container, which nobody else mounts.
            "fuse.fuse-overlayfs" => None,
            // Also the volumes of gVisor.
            "9p" => Some(Self::Unknown("9p")),
            "virtiofs" => Some(Self::Unknown("virtiofs")),
            _ if kind == "fuse" || kind.starts_with("fuse.") => Some(Self::Unknown("FUSE")),
            _ => None,
        }
    }

    /// Returns the warning for a lock directory on such a mount.
    pub(crate) fn warning(self, directory: &Path) -> Finding {
        let what = match self {
            Self::DockerDesktop => "in a shared folder of Docker Desktop, where two processes can hold one lock",
            Self::Smb => "on SMB, where locks are unsafe: two processes can hold one",
            Self::NfsWithLocalLocks => "on NFS with local locks, which don't exclude other machines",
            Self::Sshfs => "on sshfs, whose locks don't exclude other machines",
            Self::Gluster => "on GlusterFS, where fencing tokens and the runs of jobs can repeat",
            Self::Unknown(kind) => &format!("on {kind}, whose locks may not exclude other machines or sandboxes"),
        };
        let advice = if self == Self::DockerDesktop { "use a named volume" } else { ADVICE };
        Finding::warning("location", format!("{} is {what}", directory.display())).advice(advice)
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
}
