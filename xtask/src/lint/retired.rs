//! Keeps retired names out of the modules that once used them.
//!
//! A retired name remains legal in other modules, where it may be the right word. For example, `Driver` and `Slot` are
//! retired in the engine, but a database client is a driver, and Redis has slots.

use std::path::Path;

use proc_macro2::TokenTree;

use super::Finding;
use super::source::{self, Source, is_ident, is_punct};
use crate::workspace;

/// Modules below `crates/`, each with its retired identifiers and their replacements. An entry also covers the
/// module's submodules, and the empty path covers all crates.
///
/// A name prefixed with a keyword, such as `struct Shared`, is retired only for that kind of item.
const RETIRED: &[(&str, &[(&str, &str)])] = &[
    (
        "pilotman-core/src/engine",
        &[
            ("Tenancy", "Ownership"),
            ("tenure", "epoch"),
            ("Fate", "HoldStatus"),
            ("Slot", "LockQueue"),
            ("Back", "ReleaseStep"),
            ("Owed", "PendingRelease"),
            ("Settled", "BackendOnly"),
            ("Driver", "TaskAction"),
            ("driver", "acquire_task"),
            ("Running", "AcquireTask"),
            ("Abandoned", "AttemptGuard"),
            ("AtOnce", "LocalAttempt"),
            ("NotAsked", "NotLocal"),
            ("Keeper", "Renewer"),
            ("keeper", "renewer"),
            ("Effort", "RetryBudget"),
            ("guarded", "catch_panic"),
        ],
    ),
    (
        "pilotman-session/src",
        &[
            ("Line", "SessionHandle"),
            ("Fit", "Placement"),
            ("struct Shared", "Pool"),
            ("places", "attempts"),
            ("Opening", "ConnectGate"),
            ("Turn", "ConnectPermit"),
            ("Told", "SessionReply"),
            ("Mourner", "SessionDropGuard"),
        ],
    ),
    (
        "pilotman-redis/src",
        &[
            ("Line", "ServerConnection"),
            ("Place", "QueueEntry"),
            ("Told", "ServerInfo"),
            ("across", "cross_node"),
            ("nonsense", "unexpected_reply"),
        ],
    ),
    (
        "pilotman-redis/src/quorum",
        &[
            ("Contest", "QuorumAcquire"),
            ("Standing", "NodeState"),
            ("taint", "may_yield_until"),
            ("struct Lost", "HoldRegistry"),
            ("Gift", "NodeRelease"),
            ("aside", "quarantined"),
        ],
    ),
    (
        "pilotman-zookeeper/src",
        &[
            ("Pulse", "SessionDeadline"),
            ("words", "four_letter"),
            ("keeper", "keepalive"),
            ("Link", "SessionManager"),
            ("Bounds", "SessionLimits"),
            ("Place", "AttemptNode"),
            ("Standing", "QueuePosition"),
            ("trouble", "set_at_risk"),
        ],
    ),
    ("pilotman-azure/src", &[("Flights", "InFlight"), ("Place", "BlobLocation")]),
    ("pilotman-file/src", &[("Place", "LockPath"), ("mod elsewhere", "unsupported")]),
    (
        "pilotman-os/src",
        &[
            ("Place", "TablePath"),
            ("Told", "ObjectEntry"),
            ("mod elsewhere", "unsupported"),
            ("Hindrance", "StalledOwner"),
            ("owed", "pending"),
            ("pay", "retry_releases"),
            ("Keeper", "LockThread"),
            ("bell", "wake_event"),
            ("contain", "catch_panic"),
        ],
    ),
    (
        "pilotman-postgres/src",
        &[("Told", "CancelKey"), ("borrowed", "user_connection"), ("nonsense", "unexpected_reply")],
    ),
    ("pilotman-mssql/src", &[("borrowed", "user_connection"), ("nonsense", "unexpected_reply")]),
    (
        "pilotman-cli/src",
        &[
            ("Wanted", "LockRequest"),
            ("Ears", "LossWatch"),
            ("Surroundings", "ChildEnv"),
            ("Patience", "WaitLimit"),
            ("Voice", "Verbosity"),
        ],
    ),
    ("pilotman-conformance/src", &[("Taker", "ChildProcess"), ("Surface", "Api"), ("catches", "mutation_tests")]),
    ("", &[("PATIENCE", "…_TIMEOUT"), ("LOOK", "…_INTERVAL")]),
];

/// Checks one file of a published crate.
pub(super) fn check(source: &Source) -> Vec<Finding> {
    let file = workspace::display(&source.path);
    let Some(file) = file.strip_prefix("crates/").filter(|file| file.contains("/src/")) else { return Vec::new() };
    let module = Path::new(file).with_extension("");
    let retired: Vec<_> =
        RETIRED.iter().filter(|(path, _)| module.starts_with(path)).flat_map(|(_, names)| *names).collect();
    let mut findings = Vec::new();
    source::for_each_token_list(&source.tokens, &mut |list| {
        for (index, tree) in list.iter().enumerate().filter(|(index, _)| !is_qualified(&list[..*index])) {
            if let Some((old, new)) = retired
                .iter()
                .find(|(old, _)| old.split(' ').zip(index..).all(|(word, index)| is_ident(list.get(index), word)))
            {
                let message = format!("`{old}` is retired in this module: use `{new}`");
                findings.push(Finding::new(&source.path, source::line_of(tree), message));
            }
        }
    });
    findings
}

/// Returns whether these tokens end with `::`. The lint skips a name after `::`, which may belong to another crate.
/// Such a name is checked only where it is defined.
fn is_qualified(before: &[TokenTree]) -> bool {
    matches!(before, [.., first, second] if is_punct(Some(first), ':') && is_punct(Some(second), ':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(file: &str, text: &str) -> usize {
        check(&Source::parse(&workspace::root().join("crates").join(file), text.to_owned()).unwrap()).len()
    }

    #[test]
    fn name_is_rejected_only_in_its_module() {
        let text = "mod driver { struct Keeper; }";
        assert_eq!(count_findings("pilotman-core/src/engine/queue.rs", text), 2);
        assert_eq!(count_findings("pilotman-core/src/engine.rs", text), 2);
        assert_eq!(count_findings("pilotman-core/src/engineer.rs", text), 0);
        assert_eq!(count_findings("pilotman-session/src/lib.rs", text), 0);
        assert_eq!(count_findings("pilotman-session/src/lib.rs", "struct Shared; enum Mode { Shared }"), 1);
    }

    #[test]
    fn comments_strings_and_qualified_names_are_allowed() {
        let text = "/// Keeper\nconst BOOKKEEPER: other::Keeper = f(\"Keeper\");";
        assert_eq!(count_findings("pilotman-core/src/engine/queue.rs", text), 0);
    }

    #[test]
    fn listed_modules_exist() {
        for (module, _) in RETIRED {
            let path = workspace::root().join("crates").join(module);
            assert!(path.exists() || path.with_extension("rs").exists(), "{module}");
        }
    }
}
