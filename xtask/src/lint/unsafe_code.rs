//! Checks that unsafe code appears only in allowlisted crates, and that all other crates forbid it.

use super::Finding;
use super::source::{self, Source, is_ident};
use crate::workspace::Package;

/// The crates that may contain unsafe code, and why.
const ALLOWED: [(&str, &str); 4] = [
    ("pilotman-cli", "code that runs between fork and exec in the child"),
    ("pilotman-core", "fork detection, the exit handler"),
    ("pilotman-file", "the memory-mapped waiter table, byte-range locks, the file calls of Windows"),
    ("pilotman-os", "the shared-memory lock table, the kernel's robust futex list, Windows kernel objects"),
];

/// Checks all packages. `sources` are the files of the whole workspace.
pub(super) fn check(packages: &[Package], sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for package in packages.iter().filter(|package| ALLOWED.iter().all(|(name, _)| *name != package.name)) {
        let package_sources = || sources.iter().filter(|source| source.path.starts_with(package.directory()));
        findings.extend(package_sources().flat_map(|source| find_unsafe(source, &package.name)));
        // Tests, benchmarks and examples need no `forbid` attribute: the search for `unsafe` above covers them.
        if package.name == "examples" {
            continue;
        }
        let roots =
            package.targets.iter().filter(|target| target.kind.iter().any(|kind| kind == "lib" || kind == "bin"));
        for root in roots {
            findings
                .extend(package_sources().find(|source| source.path == root.src_path).and_then(root_without_forbid));
        }
    }
    findings
}

fn find_unsafe(source: &Source, package: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    source::for_each_token_list(&source.tokens, &mut |list| {
        for tree in list.iter().filter(|tree| is_ident(Some(tree), "unsafe")) {
            let message = format!("unsafe code in {package}, which is not on the allowlist");
            findings.push(Finding::new(&source.path, source::line_of(tree), message));
        }
    });
    findings
}

fn root_without_forbid(source: &Source) -> Option<Finding> {
    let forbids = source.tree.attrs.iter().any(|attribute| match &attribute.meta {
        syn::Meta::List(list) if list.path.is_ident("forbid") => {
            list.tokens.clone().into_iter().any(|tree| is_ident(Some(&tree), "unsafe_code"))
        }
        _ => false,
    });
    (!forbids).then(|| {
        Finding::new(&source.path, 0, "this crate is not on the allowlist, so it needs `#![forbid(unsafe_code)]`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Target;
    use std::path::{Path, PathBuf};

    fn count_findings(name: &str, text: &str) -> usize {
        let target = Target { kind: vec!["lib".to_owned()], src_path: PathBuf::from("/w/a/src/lib.rs") };
        let package = Package {
            name: name.to_owned(),
            manifest_path: PathBuf::from("/w/a/Cargo.toml"),
            dependencies: Vec::new(),
            targets: vec![target],
            features: Default::default(),
            publish: None,
        };
        check(&[package], &[Source::parse(Path::new("/w/a/src/lib.rs"), text.to_owned()).unwrap()]).len()
    }

    #[test]
    fn unlisted_crates_must_forbid_unsafe_code() {
        assert_eq!(count_findings("a", "#![forbid(unsafe_code)] fn f() {}"), 0);
        assert_eq!(count_findings("a", "#![forbid(missing_docs, unsafe_code)] fn f() {}"), 0);
        assert_eq!(count_findings("a", "fn f() {}"), 1);
        assert_eq!(count_findings("a", "#![deny(unsafe_code)] fn f() {}"), 1);
    }

    #[test]
    fn unsafe_code_is_found_in_blocks_functions_and_macros() {
        for code in ["fn f() { unsafe {} }", "unsafe fn f() {}", "macro_rules! m { () => { unsafe {} } }"] {
            assert_eq!(count_findings("a", &format!("#![forbid(unsafe_code)] {code}")), 1, "{code}");
        }
    }

    #[test]
    fn listed_crates_may_use_unsafe() {
        assert_eq!(count_findings("pilotman-core", "fn f() { unsafe {} }"), 0);
    }
}
