//! The `doctor` checks for the lock table's usage, location and permissions.

use std::sync::atomic::Ordering;

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use super::layout::{ENTRIES, MEMBERS, TID};
use super::shared::Shared;
use super::table::copies_blocks;

/// The lowest uid of a regular user. Files owned by system users survive a logout.
const FIRST_REGULAR_USER: u32 = 1000;
/// The uid range for systemd's `DynamicUser=`.
const DYNAMIC_USERS: std::ops::RangeInclusive<u32> = 61_184..=65_519;

pub(crate) fn diagnose(shared: &Shared) -> Result<Vec<Finding>> {
    let process = shared.current()?;
    let path = shared.location.path.display();
    let members = process.table.members.iter().filter(|member| member.word.load(Ordering::SeqCst) & TID != 0).count();
    let entries = process.table.used().iter().filter(|entry| entry.owner.load(Ordering::SeqCst) != 0).count();
    let mut findings = vec![Finding::fine(
        "table",
        format!("{path}: {members} of {MEMBERS} processes, {entries} of {ENTRIES} holds and waits"),
    )];
    if entries > ENTRIES / 2 || members > MEMBERS / 2 {
        findings.push(
            Finding::warning("table", "the lock table is more than half full")
                .advice("hold fewer locks at a time, or spread them over several directories"),
        );
    }
    if copies_blocks(&shared.location.directory) {
        findings.push(
            Finding::warning(
                "disk",
                format!(
                    "{path} is on a file system that may copy blocks on write: a full disk kills the processes that \
                     use the table"
                ),
            )
            .advice("use a directory on tmpfs or ext4, such as /dev/shm"),
        );
    }
    findings.extend(owner(shared).map(|owner| removal_finding(shared, owner)));
    if shared.options.shared {
        findings.push(Finding::note(
            "shared",
            "every user of this machine can write the table, and so can break locks and crash other users' processes",
        ));
    }
    Ok(findings)
}

/// Warns that systemd removes the table of this user from `/dev/shm`, and says when.
fn removal_finding(shared: &Shared, owner: u32) -> Finding {
    let whose = if shared.options.shared { "the user who created the shared table" } else { "this user" };
    if owner >= FIRST_REGULAR_USER && !DYNAMIC_USERS.contains(&owner) {
        let message = format!(
            "systemd-logind with RemoveIPC=yes (its default) removes the files of {whose} (id {owner}), and so the \
             locks, from /dev/shm when the last session of that user ends"
        );
        return Finding::note("logout", message)
            .advice("enable lingering for that user (loginctl enable-linger), or set another directory");
    }
    let message = format!(
        "systemd removes the files of {whose} (id {owner}), and so the locks, from /dev/shm when the last unit of that \
         user with RemoveIPC=yes or DynamicUser=yes stops"
    );
    Finding::note("unit", message).advice("set a directory, such as the unit's RuntimeDirectory=")
}

/// Returns the table's owner if systemd may remove the table, that is, if it is in `/dev/shm` and not owned by root.
fn owner(shared: &Shared) -> Option<u32> {
    if shared.options.directory.is_some() {
        return None;
    }
    let owner = match shared.options.shared {
        true => rustix::fs::lstat(&shared.location.path).ok()?.st_uid,
        false => rustix::process::geteuid().as_raw(),
    };
    Some(owner).filter(|owner| *owner != 0)
}
