//! The scripts that run on each node. Their sources are in `scripts/quorum/`.

use std::sync::LazyLock;

use crate::common::records;
use crate::dotnet;
use crate::scripts::{MUTEX_NOTES, MUTEX_RENEW, RELEASE_BATCH, RELEASED, SHARED_NOTES, SHARED_RENEW, SHOWN, Script};

macro_rules! lua {
    ($name:literal) => {
        include_str!(concat!("../scripts/quorum/", $name, ".lua"))
    };
}

/// How a node stores the holders of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    /// A string key, as in other libraries.
    Mutex,
    /// A sorted set, for reader-writer locks and semaphores.
    Shared,
    /// The .NET reader-writer layout.
    DotnetRw,
}

/// The scripts of one layout.
pub(super) struct Scripts {
    pub(super) acquire: Script,
    pub(super) release: Script,
    /// Shared with the single-node backend.
    pub(super) renew: &'static Script,
    /// Copies a hold to a node that lacks it.
    pub(super) fill: Script,
    /// Raises a node's token counter.
    pub(super) raise: Script,
    /// Gives a node's copy of a hold the token that the holder uses.
    pub(super) correct_token: Script,
    /// Issues a new token for a local hand-off.
    pub(super) next_token: Script,
    pub(super) inspect: Script,
    pub(super) force_release: Script,
}

const MUTEX_KEYS: &str = "local LOCK, QUEUE, WAITERS, COUNTER, RECORD, DETAILS, NOTES, DONE = unpack(KEYS)\n";
const SHARED_KEYS: &str = "local LOCK, QUEUE, WAITERS, COUNTER, RECORD, DETAILS, NOTES, DUE, DONE = unpack(KEYS)\n";
const DOTNET_KEYS: &str = "local LOCK, QUEUE, WAITERS, COUNTER, RECORD, DETAILS, WRITER, NOTES, DUE, DONE = unpack(KEYS)\n\
                           local READERS = LOCK\n";

static MUTEX: LazyLock<Scripts> = LazyLock::new(|| Scripts::for_mutexes("nnnn1n"));
/// Calls with notes have one more key, so they need batches of their own.
static NOTED_MUTEX: LazyLock<Scripts> = LazyLock::new(|| Scripts::for_mutexes("nnnn1n1"));
static SHARED: LazyLock<Scripts> = LazyLock::new(|| {
    Scripts::new(SHARED_KEYS, &[SHARED_NOTES, lua!("details"), lua!("shared")], [""; 2], &SHARED_RENEW)
});
static DOTNET_RW: LazyLock<Scripts> = LazyLock::new(|| {
    let layout = [SHARED_NOTES, lua!("details"), dotnet::RW, lua!("dotnet_rw")];
    Scripts::new(DOTNET_KEYS, &layout, [""; 2], &dotnet::RENEW)
});
/// Reads and updates the membership record.
pub(super) static MEMBERSHIP: LazyLock<Script> =
    LazyLock::new(|| Script::new("quorum_membership", &[lua!("membership")]));

impl Layout {
    pub(super) fn scripts(self) -> &'static Scripts {
        match self {
            Self::Mutex => &MUTEX,
            Self::Shared => &SHARED,
            Self::DotnetRw => &DOTNET_RW,
        }
    }

    /// Returns the scripts for calls that have the keys of the notes, or lack them. Only their batches differ.
    pub(super) fn scripts_for(self, with_notes: bool) -> &'static Scripts {
        if with_notes && self == Self::Mutex { &NOTED_MUTEX } else { self.scripts() }
    }
}

impl Scripts {
    /// `key_columns` are the `keys` of [`Script::with_batch`].
    fn for_mutexes(key_columns: &str) -> Self {
        let fast_paths = [lua!("acquire_fast"), lua!("release_fast")];
        let scripts = Self::new(MUTEX_KEYS, &[SHOWN, MUTEX_NOTES, lua!("mutex")], fast_paths, &MUTEX_RENEW);
        let release_batch = ["local IDS_OFFSET, NOTES = N, KEYS[5 * N + 2]\n", RELEASE_BATCH];
        Self {
            acquire: scripts.acquire.with_batch(key_columns, "1nn1111nnnn", &[lua!("acquire_batch")]),
            release: scripts.release.with_batch(key_columns, "nn", &release_batch),
            ..scripts
        }
    }

    fn new(keys: &str, layout: &[&str], [fast_acquire, fast_release]: [&str; 2], renew: &'static Script) -> Self {
        let library = [keys, lua!("prelude"), &layout.concat(), lua!("common")].concat();
        let non_granting =
            |name, fast, body: &str| Script::new(name, &[fast, "local PROPOSAL = ARGV[1]\n", &library, body]);
        let granting = |name, fast, body| {
            let names = "local PREFIX, PROPOSAL = ARGV[1], ARGV[2]\n";
            let parts = [lua!("check_run_id"), fast, names, &library, lua!("check_membership"), body];
            // If the request were resent, it could arrive after the release and grant the lock again.
            Script { repeatable: false, ..Script::new(name, &parts) }
        };
        Self {
            acquire: granting("quorum_acquire", fast_acquire, lua!("acquire")),
            release: non_granting("quorum_release", fast_release, &[RELEASED, lua!("release")].concat()),
            renew,
            fill: granting("quorum_fill", "", lua!("fill")),
            raise: non_granting("quorum_raise", "", lua!("raise")),
            correct_token: non_granting("quorum_correct_token", "", lua!("correct_token")),
            next_token: non_granting("quorum_next_token", "", lua!("next_token")),
            inspect: non_granting("quorum_inspect", "", lua!("inspect")),
            force_release: non_granting("quorum_break", "", lua!("break")),
        }
    }
}

/// Returns the scripts that a new connection loads.
pub(super) fn all(dotnet_rw: bool) -> Vec<&'static Script> {
    let mut all: Vec<&'static Script> = vec![&MEMBERSHIP];
    all.extend(records::scripts());
    for layout in [Layout::Mutex, Layout::Shared].into_iter().chain(dotnet_rw.then_some(Layout::DotnetRw)) {
        let Scripts { acquire, release, renew, fill, raise, correct_token, next_token, inspect, force_release } =
            layout.scripts();
        all.extend([acquire, release, *renew, fill, raise, correct_token, next_token, inspect, force_release]);
    }
    all
}

#[cfg(test)]
mod tests {
    #[test]
    fn script_hashes_are_unique() {
        let hashes: std::collections::HashSet<_> = super::all(true).iter().map(|script| &script.hash).collect();
        assert_eq!(hashes.len(), super::all(true).len());
    }
}
