//! Keeps the libraries' events, spans and metrics in the modules that catch a panic of the program's subscriber or
//! recorder.

use proc_macro2::TokenTree;

use super::Finding;
use super::source::{self, Source, is_ident, is_punct};
use crate::workspace;

/// The beginnings of the paths that may use `tracing`, `log` and `metrics` directly.
const EXEMPT: [&str; 3] = [
    "crates/pilotman-core/src/unstable/logs",
    "crates/pilotman-core/src/metrics.rs",
    // It mutes its driver, and calls no subscriber.
    "crates/pilotman-mssql/src/wire.rs",
];

const LOG_CRATES: [&str; 2] = ["tracing", "log"];
const METRIC_MACROS: [&str; 3] = ["counter", "gauge", "histogram"];

/// Checks one file.
pub(super) fn check(source: &Source) -> Vec<Finding> {
    let path = workspace::display(&source.path);
    // The command has no subscriber, and modules of these names.
    let is_library = path.starts_with("crates/") && path.contains("/src/") && !path.starts_with("crates/pilotman-cli/");
    if !is_library || EXEMPT.iter().any(|exempt| path.starts_with(exempt)) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    source::for_each_token_list(&source.tokens, &mut |list| {
        for (index, tree) in list.iter().enumerate() {
            if let Some(message) = violation_at(list, index) {
                findings.push(Finding::new(&source.path, source::line_of(tree), message));
            }
        }
    });
    findings
}

fn violation_at(list: &[TokenTree], index: usize) -> Option<&'static str> {
    let is_one_of = |names: &[&str]| names.iter().any(|name| is_ident(list.get(index), name));
    let is_followed_by = |distance: usize, sign| is_punct(list.get(index + distance), sign);
    if is_one_of(&LOG_CRATES) && is_followed_by(1, ':') && is_followed_by(2, ':') {
        Some("the program's subscriber can panic or block: use `pilotman_core::unstable::logs`")
    } else if is_one_of(&METRIC_MACROS) && is_followed_by(1, '!') && !is_followed_by(2, '=') {
        Some("the program's recorder can panic: add the metric to the core's metrics.rs")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(path: &str, text: &str) -> usize {
        check(&Source::parse(&workspace::root().join(path), text.to_owned()).unwrap()).len()
    }

    #[test]
    fn direct_use_in_a_library_is_found() {
        for text in
            ["fn f() { tracing::warn!(\"x\"); }", "use tracing::Instrument;", "fn f() { metrics::gauge!(\"x\"); }"]
        {
            assert_eq!(count_findings("crates/pilotman-redis/src/node.rs", text), 1, "{text}");
            assert_eq!(count_findings("crates/pilotman-redis/tests/redis/main.rs", text), 0, "{text}");
            assert_eq!(count_findings("crates/pilotman-core/src/unstable/logs/span.rs", text), 0, "{text}");
        }
    }

    #[test]
    fn own_macros_and_variables_are_not_flagged() {
        let text = "fn f(log: u8, counter: u8) { if counter != log { logs::warn!(\"tracing::warn\"); } }";
        assert_eq!(count_findings("crates/pilotman-redis/src/node.rs", text), 0);
    }
}
