//! Finds out whether the default backend's files are private to a container or a service.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// What keeps other processes of this machine from the lock files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Isolation {
    Container,
    Pod,
    /// A service of systemd that can't see its home, and has a `/var/tmp` of its own.
    PrivateTmp,
}

/// Returns what isolates all of these lock directories. Without a table of mounts, there is no evidence of that.
pub(super) fn of(directories: &[PathBuf]) -> Option<Isolation> {
    let main_directory = directories.first()?;
    let container = container();
    // The table can be long, and most calls need no look at it.
    if container.is_none() && !main_directory.starts_with("/var/tmp") {
        return None;
    }
    let table = fs::read("/proc/self/mountinfo").ok()?;
    let table = String::from_utf8_lossy(&table);

    let mut isolations = directories.iter().map(|directory| match storage(&table, &resolve(directory)) {
        Storage::Root | Storage::PodScratch => container,
        Storage::PrivateTmp => Some(Isolation::PrivateTmp),
        Storage::Volume => None,
    });
    // Each lock is taken in all of the directories, so one that others share is enough.
    let first = isolations.next()??;
    isolations.all(|other| other.is_some()).then_some(first)
}

#[cfg(unix)]
pub(crate) fn is_in_container() -> bool {
    container().is_some()
}

/// Looks for the marks of Kubernetes, Docker, Podman and systemd's container interface.
fn container() -> Option<Isolation> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    if variable("KUBERNETES_SERVICE_HOST").is_some() {
        return Some(Isolation::Pod);
    }
    // Scripts use this variable too. LXC and systemd-nspawn run whole systems, which keep their files as machines do.
    let has_manager = matches!(variable("container").as_deref(), Some("crio" | "docker" | "oci" | "podman"));
    let has_mark = ["/.dockerenv", "/run/.containerenv"].iter().any(|file| Path::new(file).exists());
    (has_manager || has_mark).then_some(Isolation::Container)
}

/// Returns the nearest ancestor that exists, without symbolic links.
fn resolve(directory: &Path) -> PathBuf {
    directory.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default()
}

/// The kind of mount that a directory is on.
#[derive(Debug, PartialEq, Eq)]
enum Storage {
    Root,
    /// An `emptyDir` of Kubernetes, which each pod has for itself.
    PodScratch,
    PrivateTmp,
    /// Any other mount. Others may have mounted it too.
    Volume,
}

/// In each line of `mountinfo`, the fourth field is the source's directory, and the fifth is the mount point.
fn storage(mountinfo: &str, directory: &Path) -> Storage {
    let mounts = mountinfo.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        Some((fields.next()?, fields.next()?.replace("\\040", " ")))
    });
    // Of several mounts at one point, the last hides the others.
    let nearest = mounts.filter(|(_, point)| directory.starts_with(point)).max_by_key(|(_, point)| point.len());
    match nearest.filter(|(_, point)| point != "/") {
        None => Storage::Root,
        Some((source, _)) if source.contains("/systemd-private-") => Storage::PrivateTmp,
        Some((source, _)) if source.contains("/kubernetes.io~empty-dir/") => Storage::PodScratch,
        Some(_) => Storage::Volume,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_and_latest_mount_decides() {
        let table = "29 1 0:40 / / rw - overlay overlay rw\n\
            30 29 8:2 / /var/tmp rw - ext4 /dev/sda2 rw\n\
            31 30 8:1 /var/tmp/systemd-private-4b0-nightly.service-Xq3/tmp /var/tmp rw - ext4 /dev/sda1 rw\n\
            32 29 8:1 /var/lib/docker/volumes/a/_data /home/a\\040b rw - ext4 /dev/sda1 rw\n\
            33 29 8:1 /var/lib/kubelet/pods/7/volumes/kubernetes.io~empty-dir/home /home/app rw - ext4 /dev/sda1 rw\n";
        for (directory, expected) in [
            ("/root/.local", Storage::Root),
            ("/home/application", Storage::Root),
            ("/var/tmp/pilotman-0", Storage::PrivateTmp),
            ("/home/a b/.local", Storage::Volume),
            ("/home/app", Storage::PodScratch),
        ] {
            assert_eq!(storage(table, Path::new(directory)), expected, "{directory}");
        }
    }
}
