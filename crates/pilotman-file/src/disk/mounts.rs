//! Recognizes the mounts on which `flock` doesn't keep a second holder out. Only Linux has the table that this reads.

use std::path::Path;

use pilotman_core::backend::Finding;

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
        let mut ancestors = path.ancestors().filter(|ancestor| ancestor.as_os_str().len() <= MAX_PATH_BYTES);
        let real_path = ancestors.find_map(|ancestor| ancestor.canonicalize().ok())?;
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
            "nfs" | "nfs4" if has_local_locks => Some(Self::NfsWithLocalLocks),
            "fuse.sshfs" => Some(Self::Sshfs),
            "fuse.glusterfs" => Some(Self::Gluster),
            // The root of a rootless container, which nobody else mounts.
            "fuse.fuse-overlayfs" => None,
            // Also the volumes of gVisor.
            "9p" => Some(Self::Unknown("9p")),
            "virtiofs" => Some(Self::Unknown("virtiofs")),
            "gpfs" => Some(Self::Unknown("GPFS")),
            "beegfs" => Some(Self::Unknown("BeeGFS")),
            "lustre" if has("localflock") => Some(Self::Unknown("Lustre with localflock")),
            "gfs2" if has("localflocks") => Some(Self::Unknown("GFS2 with localflocks")),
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

    #[test]
    fn cluster_file_systems_count_unless_their_locks_are_known_to_be_shared() {
        for (kind, options, is_dangerous) in [
            ("gpfs", "rw", true),
            ("beegfs", "rw", true),
            ("lustre", "rw,localflock", true),
            ("lustre", "rw,flock", false),
            ("gfs2", "rw,localflocks", true),
            ("gfs2", "rw", false),
        ] {
            assert_eq!(matches!(Danger::of_mount(kind, options), Some(Danger::Unknown(_))), is_dangerous, "{kind}");
        }
    }

    #[test]
    fn huge_path_has_the_danger_of_its_root() {
        let huge = "/missing".repeat(100_000);
        assert_eq!(Danger::at(Path::new(&huge)), Danger::at(Path::new("/")));
    }
}
