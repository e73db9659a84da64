//! Finds the device number under which the kernel lists a file's locks.
//!
//! The kernel lists the device of the whole file system. `stat` reports another one for each subvolume of Btrfs, and
//! for each layer of an overlay of several file systems. Inode numbers repeat across those subvolumes and layers.

use std::cell::RefCell;
use std::collections::HashMap;
use std::os::fd::AsRawFd;

use rustix::fs::{Mode, OFlags};

use crate::disk::file::FileId;
use crate::disk::lock_path::LockPath;

/// Maps the device numbers of `stat` to those of `/proc/locks`. Looks up each of them once.
#[derive(Debug, Default)]
pub(crate) struct Devices(RefCell<HashMap<u64, u64>>);

impl Devices {
    /// Returns the id that `/proc/locks` uses for the file `id` at `lock_path`. If the two ids differ, other files may
    /// be listed under the same id.
    pub(crate) fn listed_id(&self, lock_path: &LockPath, id: FileId) -> FileId {
        // Subvolumes and layers have anonymous devices, whose major number is zero.
        if rustix::fs::major(id.device) != 0 {
            return id;
        }
        let mut devices = self.0.borrow_mut();
        let Some(device) = devices.get(&id.device).copied().or_else(|| device_of_mount(lock_path)) else { return id };
        devices.insert(id.device, device);
        FileId { device, ..id }
    }
}

fn device_of_mount(lock_path: &LockPath) -> Option<u64> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = rustix::fs::open(&*lock_path.raw, flags, Mode::empty()).ok()?;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let mount = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    let mounts = std::fs::read("/proc/self/mountinfo").ok()?;
    // A line begins with the mount's id, its parent's id, and the device: `36 35 0:47 / /mnt …`.
    String::from_utf8_lossy(&mounts).lines().find_map(|line| {
        let mut fields = line.split(' ');
        fields.next().filter(|id| *id == mount)?;
        let (major, minor) = fields.nth(1)?.split_once(':')?;
        Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
    })
}
