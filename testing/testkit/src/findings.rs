//! Checks that a backend's tests cover every `doctor` finding.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Panics unless the table `listed` contains exactly the problems, warnings and notes that the crate's `doctor` can
/// report. Each row gives a finding's code, what triggers it, and what clears it.
///
/// Only the codes are compared. They are read from the source files of `modules`, such as `doctor`, in
/// `crate_directory`.
///
/// # Panics
///
/// If the table and the source differ, or the source can't be read.
#[track_caller]
pub fn assert_all_findings_listed(crate_directory: &str, modules: &[&str], listed: &[(&str, &str, &str)]) {
    let sources = Path::new(crate_directory).join("src");
    let files = modules.iter().map(|module| sources.join(module)).flat_map(|module| {
        let submodules = fs::read_dir(&module).into_iter().flatten().flatten().map(|entry| entry.path());
        submodules.chain([module.with_extension("rs")])
    });
    let mut in_source = BTreeSet::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        for constructor in ["problem(", "warning(", "note(", "new("] {
            for rest in text.split(&format!("Finding::{constructor}")).skip(1) {
                in_source.extend(rest.split('"').nth(1).map(str::to_owned));
            }
        }
    }
    let listed: BTreeSet<String> = listed.iter().map(|(code, ..)| (*code).to_owned()).collect();
    assert_eq!(in_source, listed, "the doctor's findings (left) differ from the table (right)");
}
