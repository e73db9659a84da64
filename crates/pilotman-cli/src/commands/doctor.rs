//! `pilotman doctor`: checks that the backend is configured safely.

use pilotman::backend::{Finding, Severity};
use serde_json::{Value, json};

use crate::args::Doctor;
use crate::backend::connection::Connection;
use crate::backend::{Backend, Purpose};
use crate::exit::{Code, Ending, Failure};
use crate::output::layout::{self, wrap};
use crate::output::{print, print_json, say};
use crate::text::escape;

pub(crate) fn doctor(args: &Doctor, backend: Option<String>) -> Result<Ending, Failure> {
    let backend = Backend::choose(backend)?;
    if let Some(warning) = backend.warning() {
        say(&format!("warning: {warning}"));
    }
    // `connect` would print warnings that are among the findings.
    let locks = Connection::from(pilotman::blocking::Locks::from(backend.open()?));
    let mut findings = locks.diagnose()?;
    findings.extend(backend.refusal(Purpose::Replicas));
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let worst = findings.iter().map(|finding| finding.severity).max().unwrap_or(Severity::Fine);
    findings.retain(|finding| !args.quiet || finding.severity > Severity::Fine);
    if args.json {
        let all: Value = findings.iter().map(as_json).collect();
        print_json(&json!({ "backend": locks.backend_kind(), "worst": worst.as_str(), "findings": all }))?;
    } else {
        print(&as_text(&findings, args.quiet, layout::columns()))?;
    }
    Ok(if worst >= Severity::Problem { Code::Misconfigured.into() } else { Ending::Success })
}

/// Formats each finding as a paragraph. The worst come last, so that they stay on the screen.
fn as_text(findings: &[Finding], quiet: bool, columns: usize) -> String {
    let mut page = String::new();
    let mut sorted = Vec::from_iter(findings);
    sorted.sort_by_key(|finding| finding.severity);
    for finding in sorted {
        // `about` is the finding's short code, such as `eviction`.
        let Finding { severity, node, about, what: message, advice, .. } = finding;
        let node = node.as_ref().map(|node| escape(node) + "  ").unwrap_or_default();
        page += &format!("{severity:<8} {node}{about}\n");
        page += &wrap("         ", &escape(message), 9, columns);
        if let Some(advice) = advice {
            page += &wrap("         -> ", &escape(advice), 12, columns);
        }
    }
    if !quiet {
        page += &(summary(findings) + "\n");
    }
    page
}

fn summary(findings: &[Finding]) -> String {
    let count = |severity| match findings.iter().filter(|finding| finding.severity == severity).count() {
        0 => None,
        1 => Some(format!("1 {severity}")),
        several => Some(format!("{several} {severity}s")),
    };
    let summary: Vec<String> =
        [Severity::Problem, Severity::Warning, Severity::Note].into_iter().filter_map(count).collect();
    if summary.is_empty() { "all is well".into() } else { summary.join(", ") }
}

fn as_json(finding: &Finding) -> Value {
    json!({
        "severity": finding.severity.as_str(),
        "node": finding.node,
        "about": finding.about,
        "what": finding.what,
        "advice": finding.advice,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_printed_as_paragraphs() {
        let findings = [
            Finding::problem("eviction", "locks are evicted").at("h:1").advice("use noeviction"),
            Finding::warning("sentinel", "it said \u{1b}[2J"),
            Finding::warning("clock", "it is late"),
            Finding::fine("version", "new"),
        ];
        let page = as_text(&findings, false, 80);
        assert!(page.starts_with("fine     version\n         new\nwarning  sentinel\n"), "{page}");
        let last =
            "problem  h:1  eviction\n         locks are evicted\n         -> use noeviction\n1 problem, 2 warnings\n";
        assert!(page.ends_with(last), "{page}");
        assert!(!page.contains('\u{1b}'), "{page}");
        assert_eq!(as_text(&[], true, 80), "");
        assert_eq!(as_text(&findings[3..], false, 80).lines().last(), Some("all is well"));
    }
}
