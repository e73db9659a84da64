//! Finds a second table of this user. A table is named after the user's id, which can differ in a user namespace.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use pilotman_core::backend::{Finding, Severity, parent_namespace_uid};
use pilotman_core::{Error, Result};

use super::layout::TID;
use super::process::Process;
use super::table::{FILE_PREFIX, Table, TablePath};

const ADVICE: &str =
    "keep the user's id in the namespace, or set shared=true and a directory that only this user can open";

/// Fails if a second table is in use. Of two processes that join their tables together, at least one sees the other,
/// because each is a member before it looks.
pub(super) fn check(process: &Process) -> Result<()> {
    if process.has_only_table.load(Ordering::Relaxed) {
        return Ok(());
    }
    if let Some(other) = id_in_use(&process.table.location) {
        return Err(Error::misconfigured(describe(other)).with_advice(ADVICE));
    }
    process.has_only_table.store(true, Ordering::Relaxed);
    Ok(())
}

/// Reports a second table. One that nobody uses only gets a warning, because it may be left over from a single visit.
pub(super) fn diagnose(location: &TablePath) -> Option<Finding> {
    let finding = |severity, other| Finding::new(severity, "namespace", describe(other)).advice(ADVICE);
    if let Some(other) = id_in_use(location) {
        return Some(finding(Severity::Problem, other));
    }
    let outer = Some(parent_namespace_uid(own_id())).filter(|outer| *outer != own_id());
    let other = outer.or_else(|| tables(location).next().map(|(id, _)| id))?;
    Some(finding(Severity::Warning, other))
}

/// Returns the user's id in the name of a second table that has a living member.
fn id_in_use(location: &TablePath) -> Option<u32> {
    if location.shared {
        return None;
    }
    let has_member = |table: Table| table.members.iter().any(|member| member.word.load(Ordering::SeqCst) & TID != 0);
    tables(location).find(|(_, path)| Table::look_at(location, path).is_some_and(has_member)).map(|(id, _)| id)
}

/// Returns the tables in the directory that this user owns under another id.
fn tables(location: &TablePath) -> impl Iterator<Item = (u32, PathBuf)> {
    std::fs::read_dir(&location.directory).into_iter().flatten().flatten().filter_map(|entry| {
        let id = entry.file_name().to_str()?.strip_prefix(FILE_PREFIX)?.parse().ok()?;
        let file = entry.metadata().ok()?;
        (id != own_id() && file.is_file() && file.uid() == own_id()).then(|| (id, entry.path()))
    })
}

fn own_id() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn describe(other: u32) -> String {
    format!(
        "this user has id {} here and id {other} in another user namespace; each id has its own lock table, so their \
         processes don't exclude each other",
        own_id()
    )
}
