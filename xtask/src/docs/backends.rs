//! Generates the backend capability tables from `pilotman backends --json`, and from the list of URLs on which
//! the example `everything` is tested.

use anyhow::{Context, Result};
use serde::Deserialize;

const EVERYTHING: &str = include_str!("../../../crates/pilotman/tests/facade/everything.txt");

#[derive(Deserialize)]
struct Backend {
    kind: String,
    example_url: String,
    /// `None` if the backend is not compiled in.
    capabilities: Option<Capabilities>,
}

#[derive(Deserialize)]
struct Capabilities {
    mutex: bool,
    rw_lock: bool,
    upgradeable: bool,
    semaphore: bool,
    fifo: bool,
    fencing: String,
    fencing_scope: String,
    waiting: String,
    lease_ms: Option<Lease>,
    frees_dead_holder_within_ms: f64,
    detach: bool,
    unverified: Option<String>,
}

#[derive(Deserialize)]
struct Lease {
    min: f64,
    max: f64,
    default: Option<f64>,
}

/// The table to generate.
#[derive(Clone, Copy)]
pub(super) enum Table {
    /// The URL that has every feature, what the option in it adds, and holds across steps. Only backends with a server.
    Features,
    /// Each backend's kinds of lock without an option, and how its clients wait.
    Locks,
    /// Each backend's lease, and when it frees a dead holder's lock.
    Holds,
    /// Each backend's fencing tokens, and how long they are guaranteed to keep increasing.
    Tokens,
    /// What was not verified about each backend.
    Unverified,
}

impl Table {
    fn column_titles(self) -> &'static [&'static str] {
        match self {
            Self::Features => &["backend", "URL", "its last option adds", "holds across steps"],
            Self::Locks => &["backend", "locks without an option", "waiting", "order between processes"],
            Self::Holds => &["backend", "lease", "when a dead holder's lock is freed"],
            Self::Tokens => &["backend", "fencing token", "how long tokens keep increasing"],
            Self::Unverified => &["backend", "what was not verified"],
        }
    }

    /// Returns the cells after the backend's name, or `None` if the backend has no row in this table.
    fn row(self, backend: &Backend, caps: &Capabilities) -> Option<Vec<String>> {
        Some(match self {
            Self::Features => {
                let mut words = EVERYTHING.lines().find(|line| line.starts_with(&backend.example_url))?.split(' ');
                vec![
                    format!("`{}`", words.next()?),
                    join_enabled([(!caps.rw_lock, "reader-writer locks"), (!caps.semaphore, "semaphores")]),
                    match words.next() {
                        Some(option) => format!("with `{option}`"),
                        None => if caps.detach { "yes" } else { "no" }.to_owned(),
                    },
                ]
            }
            Self::Locks => vec![
                join_enabled([
                    (caps.mutex, "mutex"),
                    (caps.rw_lock, "reader-writer"),
                    (caps.upgradeable, "upgradeable"),
                    (caps.semaphore, "semaphore"),
                ]),
                caps.waiting.clone(),
                if caps.fifo { "first come, first served" } else { "none" }.to_owned(),
            ],
            Self::Holds => vec![
                caps.lease_ms.as_ref().and_then(Lease::describe).unwrap_or_else(|| "none".to_owned()),
                caps.dead_holder_text(),
            ],
            Self::Tokens => vec![caps.fencing.clone(), caps.fencing_scope.clone()],
            Self::Unverified => vec![caps.unverified.clone()?],
        })
    }
}

impl Capabilities {
    fn dead_holder_text(&self) -> String {
        match (self.lease_ms.as_ref().and_then(|lease| lease.default), self.frees_dead_holder_within_ms) {
            (Some(_), _) => "when its lease ends".to_owned(),
            (None, 0.0) => "at once".to_owned(),
            (None, within) => format!("within {}", format_duration(within)),
        }
    }
}

impl Lease {
    /// Formats the default lease and its range. Returns `None` if holds have no lease by default.
    fn describe(&self) -> Option<String> {
        Some(format!(
            "{} ({} to {})",
            format_duration(self.default?),
            format_duration(self.min),
            format_duration(self.max)
        ))
    }
}

/// Generates one of the tables.
///
/// # Errors
///
/// Fails if the JSON is malformed, or a backend is not compiled in.
pub(super) fn table(json: &str, table: Table) -> Result<String> {
    let all: Vec<Backend> = serde_json::from_str(json).context("cannot parse `pilotman backends --json`")?;
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let head: Vec<String> = table.column_titles().iter().map(|title| (*title).to_owned()).collect();
    let mut text = line(&head) + &format!("|{}\n", "---|".repeat(head.len()));
    for backend in &all {
        let caps = backend.capabilities.as_ref();
        let caps = caps.with_context(|| format!("backend {} is missing from the all-features build", backend.kind))?;
        if let Some(cells) = table.row(backend, caps) {
            text.push_str(&line(&[vec![backend.kind.clone()], cells].concat()));
        }
    }
    Ok(text)
}

fn join_enabled<const N: usize>(all: [(bool, &str); N]) -> String {
    all.into_iter().filter_map(|(is_enabled, name)| is_enabled.then_some(name)).collect::<Vec<_>>().join(", ")
}

/// Formats a duration in the largest unit that needs no fraction, falling back to milliseconds.
fn format_duration(ms: f64) -> String {
    let units = [(86_400_000.0, if ms == 86_400_000.0 { "day" } else { "days" }), (60_000.0, "min"), (1000.0, "s")];
    let unit = units.into_iter().find(|(length, _)| ms >= *length && ms % length == 0.0);
    let (length, unit) = unit.unwrap_or((1.0, "ms"));
    format!("{} {unit}", ms / length)
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = r#"[{"kind": "file", "example_url": "file:///locks", "built": true, "schemes": ["file"],
        "capabilities": {"mutex": true, "rw_lock": true, "upgradeable": false, "semaphore": false, "fifo": false,
        "fencing": "always", "fencing_scope": "the file", "waiting": "queue", "lease_ms": null,
        "frees_dead_holder_within_ms": 250.0, "detach": false, "unverified": null}}]"#;

    fn last_row(json: &str, which: Table) -> String {
        table(json, which).unwrap().lines().last().unwrap_or_default().to_owned()
    }

    #[test]
    fn each_table_has_a_row_for_each_backend() {
        assert_eq!(last_row(JSON, Table::Locks), "| file | mutex, reader-writer | queue | none |");
        assert_eq!(last_row(JSON, Table::Holds), "| file | none | within 250 ms |");
        assert_eq!(last_row(JSON, Table::Tokens), "| file | always | the file |");
        assert_eq!(last_row(JSON, Table::Unverified), "|---|---|", "a fully verified backend must have no row");
    }

    #[test]
    fn features_show_the_tested_url_and_its_options() {
        let json = JSON.replace("file:///locks", "mysql://app@127.0.0.1/shop");
        let row = "| file | `mysql://app@127.0.0.1/shop?scope=lease` | semaphores | with `scope=lease` |";
        assert_eq!(last_row(&json, Table::Features), row);
        assert_eq!(last_row(JSON, Table::Features), "|---|---|---|---|", "a local backend must have no row");
    }

    #[test]
    fn leases_and_unverified_notes_are_shown() {
        let json = JSON
            .replace(r#""lease_ms": null"#, r#""lease_ms": {"min": 100.0, "max": 604800000.0, "default": 30000.0}"#)
            .replace(r#""unverified": null"#, r#""unverified": "NFS""#);
        let row = "| file | 30 s (100 ms to 7 days) | when its lease ends |";
        assert_eq!(last_row(&json, Table::Holds), row);
        assert_eq!(last_row(&json, Table::Unverified), "| file | NFS |");
    }

    #[test]
    fn a_backend_that_is_not_built_is_an_error() {
        let absent = r#"[{"kind": "x", "example_url": "x://", "built": false, "capabilities": null}]"#;
        assert!(table(absent, Table::Locks).is_err());
        assert!(table("{}", Table::Locks).is_err());
    }
}
