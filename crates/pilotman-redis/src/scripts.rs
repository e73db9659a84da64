//! The atomic server-side scripts. Each is a `.lua` file in `scripts/`, with its helper code prepended.

use std::sync::{LazyLock, OnceLock};

use arrayvec::ArrayVec;

/// One script and the hash by which a server knows it.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) name: &'static str,
    pub(crate) body: String,
    pub(crate) hash: String,
    /// Whether the script is safe to retry when its outcome is unknown.
    pub(crate) repeatable: bool,
    /// Whether the script may grant a lock on one Redis, so that it must wait while acquires are paused.
    pub(crate) is_acquire: bool,
    /// The script that runs several calls of this one at once, if any.
    pub(crate) batch: Option<&'static BatchScript>,
    /// The result of [`Self::with_server_check`].
    pub(crate) checked: OnceLock<Box<Self>>,
}

/// A script that runs requests for several locks; see `batch.lua`.
#[derive(Debug)]
pub(crate) struct BatchScript {
    pub(crate) script: Script,
    /// The hash of the script for a single request.
    pub(crate) single_hash: String,
    /// The number of keys in one request.
    pub(crate) key_count: usize,
    /// One letter for each key and argument; see [`Script::with_batch`].
    columns: String,
}

impl BatchScript {
    /// Returns whether all requests of a batch must have the same key or argument at this position.
    pub(crate) fn is_shared(&self, column: usize) -> bool {
        self.columns.as_bytes().get(column) != Some(&b'n')
    }
}

impl Script {
    pub(crate) fn new(name: &'static str, parts: &[&str]) -> Self {
        let body = parts.concat();
        let hash = redis::Script::new(&body).get_hash().to_owned();
        Self { name, body, hash, repeatable: true, is_acquire: false, batch: None, checked: OnceLock::new() }
    }

    pub(crate) fn for_acquires(self) -> Self {
        Self { is_acquire: true, ..self }
    }

    /// Returns this script, preceded by `check_server.lua`.
    pub(crate) fn with_server_check(&self) -> &Self {
        self.checked.get_or_init(|| {
            let checked = Self::new(self.name, &[include_str!("scripts/check_server.lua"), &self.body]);
            Box::new(Self { repeatable: self.repeatable, ..checked })
        })
    }

    /// Adds a batch script with the fast path `run_all`. `keys` and `arguments` have one letter per position: `n` if
    /// each request has its own value, and `1` if all use the same one. Any further arguments count as `1`.
    pub(crate) fn with_batch(self, keys: &str, arguments: &str, run_all: &[&str]) -> Self {
        let run_one = &self.body;
        let run_all = run_all.concat();
        let definitions = format!(
            "local KEYS, ARGV, KEY_COLUMNS, ARGUMENT_COLUMNS = KEYS, ARGV, '{keys}', '{arguments}'\n\
             local N = tonumber(table.remove(ARGV))\n\
             local function run_one(KEYS, ARGV)\n{run_one}end\n\
             local function run_all(skipped)\n{run_all}end\n"
        );
        let script = Self::new(self.name, &[&definitions, include_str!("scripts/batch.lua")]);
        let batch = BatchScript {
            script,
            single_hash: self.hash.clone(),
            key_count: keys.len(),
            columns: [keys, arguments].concat(),
        };
        // Scripts are statics, so this happens once.
        Self { batch: Some(Box::leak(Box::new(batch))), ..self }
    }
}

/// Up to `N` keys or arguments of a script, without an allocation.
pub(crate) type ScriptWords<'a, const N: usize> = ArrayVec<&'a str, N>;

/// Formats the value of a mutex for display.
pub(crate) const SHOWN: &str = include_str!("scripts/shown.lua");
/// Detects a repeated release.
pub(crate) const RELEASED: &str = include_str!("scripts/released.lua");
pub(crate) const COMMON: &str = include_str!("scripts/common.lua");
pub(crate) const RELEASE_BATCH: &str = include_str!("scripts/mutex_release_batch.lua");
/// What the write-backs of all layouts share.
pub(crate) const WRITE_BACK: &str = include_str!("scripts/write_back.lua");
pub(crate) const MUTEX_NOTES: &str = include_str!("scripts/mutex_notes.lua");
pub(crate) const SHARED_NOTES: &str = include_str!("scripts/shared_notes.lua");

macro_rules! lua {
    ($name:literal) => {
        include_str!(concat!("scripts/", $name, ".lua"))
    };
}

/// Returns a script for mutexes. `fast` runs first, and may return before the costly function definitions.
fn mutex(name: &'static str, fast: &str, body: &[&str]) -> Script {
    let keys = "local LOCK, QUEUE, WAITERS, COUNTER, TURN, NOTES, DONE = unpack(KEYS)\n";
    Script::new(name, &[fast, keys, SHOWN, COMMON, MUTEX_NOTES, lua!("mutex_hand_off"), &body.concat()])
}

/// Returns a script for locks that can have several holders: reader-writer locks and semaphores.
fn shared(name: &'static str, body: &[&str]) -> Script {
    let keys = "local HOLDERS, QUEUE, WAITERS, COUNTER, DETAILS, NOTES, DUE, DONE = unpack(KEYS)\n";
    Script::new(name, &[keys, COMMON, SHARED_NOTES, lua!("shared_hand_off"), &body.concat()])
}

/// A mutex script whose calls can be merged. Calls with notes have one more key, so they need batches of their own.
pub(crate) struct Batchable {
    without_notes: Script,
    with_notes: Script,
}

impl Batchable {
    /// `arguments` and `run_all` are those of [`Script::with_batch`].
    fn new(script: impl Fn() -> Script, arguments: &str, run_all: &[&str]) -> Self {
        Self {
            without_notes: script().with_batch("nnn1n", arguments, run_all),
            with_notes: script().with_batch("nnn1n1", arguments, run_all),
        }
    }

    pub(crate) fn get(&self, takes_notes: bool) -> &Script {
        if takes_notes { &self.with_notes } else { &self.without_notes }
    }
}

pub(crate) static MUTEX_ACQUIRE: LazyLock<Batchable> = LazyLock::new(|| {
    let script = || mutex("mutex_acquire", lua!("mutex_acquire_fast"), &[lua!("mutex_acquire")]).for_acquires();
    Batchable::new(script, "n111n", &["local COUNTER = KEYS[3 * N + 1]\n", COMMON, lua!("mutex_acquire_batch")])
});
pub(crate) static MUTEX_ACQUIRE_NO_TOKEN: LazyLock<Batchable> = LazyLock::new(|| {
    let script = || mutex("mutex_acquire", lua!("mutex_acquire_no_token"), &[lua!("mutex_acquire")]).for_acquires();
    Batchable::new(script, "n111n", &["local function next_token() return '0' end\n", lua!("mutex_acquire_batch")])
});
pub(crate) static MUTEX_RELEASE: LazyLock<Batchable> = LazyLock::new(|| {
    let script = || mutex("mutex_release", lua!("mutex_release_fast"), &[RELEASED, lua!("mutex_release")]);
    Batchable::new(script, "n", &["local IDS_OFFSET, NOTES = 0, KEYS[4 * N + 2]\n", RELEASE_BATCH])
});

/// Defines a static for each script.
macro_rules! scripts {
    ($($name:ident = $script:expr;)*) => {$(
        pub(crate) static $name: std::sync::LazyLock<Script> = std::sync::LazyLock::new(|| $script);
    )*};
}
pub(crate) use scripts;

scripts! {
    MUTEX_NEXT_TOKEN = mutex("mutex_next_token", "", &[lua!("mutex_next_token")]);
    MUTEX_WRITE_BACK = mutex("mutex_write_back", "", &[WRITE_BACK, lua!("mutex_write_back")]);
    MUTEX_DETACH = mutex("mutex_detach", "", &[lua!("mutex_detach")]);
    MUTEX_BREAK = mutex("mutex_break", "", &[lua!("mutex_break")]);
    MUTEX_INSPECT = mutex("mutex_inspect", "", &[lua!("mutex_inspect")]);
    SHARED_ACQUIRE = shared("shared_acquire", &[lua!("shared_acquire")]).for_acquires();
    SHARED_RELEASE = shared("shared_release", &[RELEASED, lua!("shared_release")]);
    SHARED_NEXT_TOKEN = shared("shared_next_token", &[lua!("shared_next_token")]);
    SHARED_WRITE_BACK = shared("shared_write_back", &[WRITE_BACK, lua!("shared_write_back")]);
    SHARED_BREAK = shared("shared_break", &[lua!("shared_break")]);
    SHARED_INSPECT = shared("shared_inspect", &[lua!("shared_inspect")]);
    SWEEP = Script::new("sweep", &[lua!("sweep")]);
    SWEEP_KEYS = Script::new("sweep_keys", &[lua!("sweep_keys")]);
}

/// `mutex_renew.lua`, which renews a batch of locks.
pub(crate) static MUTEX_RENEW: LazyLock<Script> =
    LazyLock::new(|| Script::new("mutex_renew", &[include_str!("scripts/mutex_renew.lua")]));
/// `shared_renew.lua`, which renews a batch of locks.
pub(crate) static SHARED_RENEW: LazyLock<Script> =
    LazyLock::new(|| Script::new("shared_renew", &[include_str!("scripts/shared_renew.lua")]));

/// Returns the scripts that a new connection loads.
pub(crate) fn all() -> [&'static Script; 15] {
    [
        MUTEX_ACQUIRE.get(false),
        MUTEX_ACQUIRE_NO_TOKEN.get(false),
        MUTEX_RELEASE.get(false),
        &MUTEX_RENEW,
        &MUTEX_NEXT_TOKEN,
        &MUTEX_WRITE_BACK,
        &MUTEX_BREAK,
        &MUTEX_INSPECT,
        &SHARED_ACQUIRE,
        &SHARED_RELEASE,
        &SHARED_RENEW,
        &SHARED_NEXT_TOKEN,
        &SHARED_WRITE_BACK,
        &SHARED_BREAK,
        &SHARED_INSPECT,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_script_has_a_hash_of_its_own() {
        let hashes: std::collections::HashSet<_> = all().iter().map(|script| &script.hash).collect();
        assert_eq!(hashes.len(), all().len());
        assert!(all().iter().all(|script| script.hash.len() == 40 && !script.name.is_empty()));
    }
}
