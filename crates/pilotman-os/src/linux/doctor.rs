//! The `doctor` checks for the lock table's usage, location and permissions.

use std::sync::atomic::Ordering;

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use super::layout::{ENTRIES, MEMBERS, TID};
use super::second_table;
use super::shared::Shared;
use super::table::{Table, check_creatable, copies_blocks};

/// The lowest uid of a regular user. Lower uids belong to system users, whose files systemd keeps at logout.
const FIRST_REGULAR_USER: u32 = 1000;
/// The uid range for systemd's `DynamicUser=`.
const DYNAMIC_USERS: std::ops::RangeInclusive<u32> = 61_184..=65_519;

/// Reports how full the table is.
fn usage_findings(table: &Table) -> Vec<Finding> {
    let path = table.location.path.display();
    let members = table.members.iter().filter(|member| member.word.load(Ordering::SeqCst) & TID != 0).count();
    let entries = table.used().iter().filter(|entry| entry.owner.load(Ordering::SeqCst) != 0).count();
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
    findings
}

pub(crate) fn diagnose(shared: &Shared) -> Result<Vec<Finding>> {
    let path = shared.location.path.display();
    // Create neither the table nor its directory: `doctor` might run as a different user than the jobs.
    let mut findings = match shared.join_existing_table()? {
        Some(process) => usage_findings(&process.table),
        None => {
            check_creatable(&shared.location)?;
            vec![Finding::fine("table", format!("{path} does not exist yet; the first lock creates it"))]
        }
    };
    if copies_blocks(shared.location.nearest_existing_directory()) {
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
    findings.extend(removable_table_owner(shared).map(|owner| removal_finding(shared, owner)));
    if shared.options.shared {
        findings.push(Finding::note(
            "shared",
            "every user of this machine can write the table, and so can break locks and crash other users' processes",
        ));
    } else {
        findings.extend(second_table::diagnose(&shared.location));
    }
    Ok(findings)
}

/// Returns a note that says when systemd removes the table from `/dev/shm`. `owner` is the uid of the table's owner.
fn removal_finding(shared: &Shared, owner: u32) -> Finding {
    let user = if shared.options.shared { "the user who created the shared table" } else { "this user" };
    if owner >= FIRST_REGULAR_USER && !DYNAMIC_USERS.contains(&owner) {
        let message = format!(
            "systemd-logind with RemoveIPC=yes (its default) removes the files of {user} (id {owner}), and so the \
             locks, from /dev/shm when the last session of that user ends"
        );
        return Finding::note("logout", message)
            .advice("enable lingering for that user (loginctl enable-linger), or set a directory outside /dev/shm");
    }
    let message = format!(
        "systemd removes the files of {user} (id {owner}), and so the locks, from /dev/shm when the last unit of that \
         user with RemoveIPC=yes or DynamicUser=yes stops"
    );
    Finding::note("unit", message).advice("set a directory, such as the unit's RuntimeDirectory=")
}

/// Returns the uid of the table's owner if systemd might remove the table. That is the case if the table is in
/// `/dev/shm` and not owned by root.
fn removable_table_owner(shared: &Shared) -> Option<u32> {
    if !shared.location.directory.starts_with("/dev/shm") {
        return None;
    }
    let owner = match rustix::fs::lstat(&shared.location.path) {
        Ok(table) => table.st_uid,
        Err(_) => rustix::process::geteuid().as_raw(),
    };
    Some(owner).filter(|owner| *owner != 0)
}
