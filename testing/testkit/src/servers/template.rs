//! Caches the initial data directories of database servers. Initializing one takes a second of processor time, so each
//! process does it once and copies the result.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use crate::{process, watchdog};

/// Creates the data directory `data` for the server `program`. The first call for each program runs `initialize`; later
/// calls copy the files that `initialize` wrote.
pub(super) fn create(program: &Path, data: &Path, initialize: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    static TEMPLATES: Mutex<BTreeMap<PathBuf, PathBuf>> = Mutex::new(BTreeMap::new());
    let templates = || TEMPLATES.lock().unwrap_or_else(PoisonError::into_inner);
    let template = templates().get(program).cloned();
    if let Some(template) = template {
        return copy(&template, data);
    }
    initialize()?;
    let temp_dir = tempfile::Builder::new().prefix("pilotman-template-").tempdir()?.keep();
    watchdog::remove_at_exit(&temp_dir)?;
    copy(data, &temp_dir.join("data"))?;
    templates().insert(program.to_owned(), temp_dir.join("data"));
    Ok(())
}

/// Copies a directory, preserving owners and modes, which the servers check.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    process::output(Command::new("cp").arg("-Rp").arg(from).arg(to)).map(drop)
}
