//! Caches the initial data directories of database servers. Initializing one takes a second of processor time, so each
//! run of the tests does it once and copies the result.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use crate::{process, watchdog};

/// Lists the templates of a parent process in the format of `PATH`: a program, its template, the next program.
const VARIABLE: &str = "PILOTMAN_TEST_TEMPLATES";

/// Returns the template of each program, starting with those of the parent process.
fn templates() -> MutexGuard<'static, BTreeMap<PathBuf, PathBuf>> {
    static TEMPLATES: LazyLock<Mutex<BTreeMap<PathBuf, PathBuf>>> = LazyLock::new(|| {
        let list = env::var_os(VARIABLE).unwrap_or_default();
        let mut paths = env::split_paths(&list);
        Mutex::new(std::iter::from_fn(|| paths.next().zip(paths.next())).collect())
    });
    TEMPLATES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the environment variable with which child processes copy the data directories that this one has initialized.
///
/// # Errors
///
/// Fails if a path contains a colon.
pub fn templates_variable() -> Result<(String, OsString), env::JoinPathsError> {
    let list = env::join_paths(templates().iter().flat_map(|(program, template)| [program, template]))?;
    Ok((VARIABLE.to_owned(), list))
}

/// Creates the data directory `data` for the server `program`. The first call for each program runs `initialize`; later
/// calls copy the files that `initialize` wrote.
pub(super) fn create(program: &Path, data: &Path, initialize: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_process_copies_the_template_of_its_parent() {
        const TEST: &str = "servers::template::tests::child_process_copies_the_template_of_its_parent";
        const IS_CHILD: &str = "PILOTMAN_TEST_COPIES";
        let directory = tempfile::tempdir().unwrap();
        let (program, data) = (Path::new("/bin/some-db"), directory.path().join("data"));
        if env::var_os(IS_CHILD).is_some() {
            create(program, &data, || panic!("initialized again")).unwrap();
            assert!(data.join("tables").exists());
            return;
        }
        create(program, &data, || std::fs::create_dir_all(data.join("tables"))).unwrap();
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(crate::harness::only(TEST)).env(IS_CHILD, "1").envs([templates_variable().unwrap()]);
        let output = child.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
