//! The copy of the working tree that the mutants edit. It is kept between runs, with its own build directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell;

pub(super) struct TreeCopy {
    directory: PathBuf,
    /// Two runs at once would test each other's edits.
    _lock: File,
}

impl TreeCopy {
    /// Gives the copy in `directory` the files of `source` that git doesn't ignore, whether committed or not.
    ///
    /// This also undoes the edit of a run that was killed.
    pub(super) fn update(source: &Path, directory: &Path) -> Result<Self> {
        let context = || format!("cannot update the copy in {}", directory.display());
        fs::create_dir_all(directory).with_context(context)?;
        let lock = File::create(directory.join("lock")).with_context(context)?;
        lock.try_lock().context("cannot lock the copy; is another `cargo xtask mutants` running?")?;
        let copy = Self { directory: directory.to_owned(), _lock: lock };

        let mut git = Command::new("git");
        git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(source);
        let mut copied = BTreeSet::new();
        // Git still lists a file whose deletion isn't staged.
        for file in shell::output(&mut git)?.split('\0').filter(|file| source.join(file).is_file()) {
            let destination = copy.root().join(file);
            copy_if_changed(&source.join(file), &destination).with_context(|| format!("cannot copy {file}"))?;
            copied.insert(destination);
        }
        remove_others(&copy.root(), &copied).with_context(context)?;
        Ok(copy)
    }

    pub(super) fn root(&self) -> PathBuf {
        self.directory.join("tree")
    }

    pub(super) fn target_directory(&self) -> PathBuf {
        self.directory.join("target")
    }
}

/// Cargo goes by modification times, so an equal file must keep its time, and a changed one must get a new time.
fn copy_if_changed(from: &Path, to: &Path) -> io::Result<()> {
    let content = fs::read(from)?;
    if fs::read(to).is_ok_and(|old| old == content) {
        return Ok(());
    }
    fs::create_dir_all(to.parent().expect("a file is in a directory"))?;
    fs::write(to, content)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())
}

fn remove_others(directory: &Path, kept: &BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_others(&entry.path(), kept)?;
        } else if !kept.contains(&entry.path()) {
            fs::remove_file(entry.path())?;
        }
    }
    // Cargo would take the empty folder of a removed crate for a member.
    if fs::read_dir(directory)?.next().is_none() {
        fs::remove_dir(directory)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn update_undoes_edits_and_leaves_equal_files_alone() {
        let [source, directory] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (source, directory) = (source.path(), directory.path());
        shell::output(Command::new("git").args(["init", "--quiet"]).arg(source)).unwrap();
        fs::create_dir(source.join("removed")).unwrap();
        for file in ["edited", "equal", "removed/file"] {
            fs::write(source.join(file), "original").unwrap();
        }
        let root = TreeCopy::update(source, directory).unwrap().root();
        assert!(root.join("removed/file").exists());

        fs::write(root.join("edited"), "mutant").unwrap();
        File::options().write(true).open(root.join("equal")).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::remove_dir_all(source.join("removed")).unwrap();
        let _in_use = TreeCopy::update(source, directory).unwrap();
        assert_eq!(fs::read_to_string(root.join("edited")).unwrap(), "original");
        assert_eq!(fs::metadata(root.join("equal")).unwrap().modified().unwrap(), UNIX_EPOCH);
        assert!(!root.join("removed").exists());
        assert!(TreeCopy::update(source, directory).is_err());
    }
}
