//! Warns of the blobs that listing and pruning leave out, so that one such blob doesn't fail the call for all others.

use std::sync::Mutex;

use pilotman_core::backend::Finding;
use pilotman_core::unstable::{lock, logs};

use crate::failure;

/// A lifecycle rule or a backup can affect every blob, so only the first ones are named.
const MAX_NAMED: usize = 10;

#[derive(Default)]
pub(crate) struct Skipped(Mutex<Vec<Finding>>);

impl Skipped {
    pub(crate) fn note_archived(&self, blob: &str) {
        self.note(blob, "is archived", "rehydrate or delete it, and exclude the locks from lifecycle rules");
    }

    pub(crate) fn note_snapshot(&self, blob: &str) {
        self.note(blob, "has a snapshot", "delete its snapshots, and prune again");
    }

    pub(crate) fn warnings(&self) -> Vec<Finding> {
        lock(&self.0).clone()
    }

    fn note(&self, blob: &str, reason: &str, advice: &str) {
        let what = format!("skipped the blob '{}', which {reason}", failure::printable(blob));
        logs::warn!(lock.backend = "azure", "{what}; {advice}");
        let warning = Finding::warning("skipped", what).advice(advice);
        let mut warnings = lock(&self.0);
        if warnings.contains(&warning) {
            return;
        }
        match warnings.len() {
            ..MAX_NAMED => warnings.push(warning),
            MAX_NAMED => warnings.push(Finding::warning("skipped", "skipped further blobs")),
            _ => {}
        }
    }
}
