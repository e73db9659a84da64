//! Detects a Galera cluster, whose members share their tables but not their `GET_LOCK` locks.

use std::sync::OnceLock;

use mysql_async::Row;
use pilotman_core::backend::Finding;
use pilotman_core::unstable::logs;

use crate::statements::{is_on, number};

/// Unlike `@@wsrep_on`, these statements don't fail on a server without Galera.
pub(crate) const PROBE: [&str; 2] = ["SHOW VARIABLES LIKE 'wsrep_on'", "SHOW GLOBAL STATUS LIKE 'wsrep_cluster_size'"];

/// Reads the answers to [`PROBE`]. Returns `None` if the server has no Galera, or the probe has failed.
pub(crate) fn cluster_size(results: impl IntoIterator<Item = mysql_async::Result<Vec<Row>>>) -> Option<u64> {
    let mut results = results.into_iter();
    let mut next_row = || results.next()?.inspect_err(|error| logs::debug!(%error, "can't detect Galera")).ok()?.pop();
    if is_on(&next_row()?, 1) { number(&next_row()?, 1) } else { None }
}

pub(crate) fn finding(size: u64) -> Finding {
    let text = format!("this is one server of a Galera cluster of {size}, and each server has its own locks");
    Finding::warning("failover", text).advice(
        "unless all clients use the same server, add scope=lease to the URL; all machines must change together, \
         because the two kinds of locks don't exclude each other",
    )
}

/// What the logins of one client have found.
#[derive(Default)]
pub(crate) struct Galera {
    /// The number of members, or `None` for a server without Galera.
    size: OnceLock<Option<u64>>,
    warning: OnceLock<Finding>,
}

impl Galera {
    /// Returns the statements that end a login's last request. There, their failure affects nothing else.
    pub(crate) fn probe(&self) -> Vec<String> {
        if self.size.get().is_some() { Vec::new() } else { PROBE.map(String::from).into() }
    }

    /// Records the result of [`cluster_size`].
    pub(crate) fn note_size(&self, size: Option<u64>) {
        // Others may join a lone member, so the next login asks again.
        if size.is_none_or(|size| size > 1) {
            self.size.get_or_init(|| size);
        }
    }

    /// Warns at the first request for a lock. A client that only reads, such as a monitor, has nothing to change.
    pub(crate) fn warn_once(&self) {
        if let Some(&Some(size)) = self.size.get() {
            self.warning.get_or_init(|| {
                let warning = finding(size);
                logs::warn!(lock.backend = "mysql", advice = warning.advice, "{}", warning.what);
                warning
            });
        }
    }

    pub(crate) fn warning(&self) -> Option<Finding> {
        self.warning.get().cloned()
    }
}
