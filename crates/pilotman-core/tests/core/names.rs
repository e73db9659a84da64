//! Tests of `acquire_all` with aliases: different names that refer to the same lock.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{TIMEOUT, poll_once, run_with_timeout, with_timeout};
use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Environment, Grant, Holding, LocalBackend, Outcome, Prepared, Released, Spec,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, LockOptions, Locks, Name, Result, Target};

/// The memory backend with case-insensitive names.
#[derive(Debug)]
struct IgnoresCase(MemoryBackend, CaseFolding);

/// Where [`IgnoresCase`] converts names to lower case.
#[derive(Debug, PartialEq)]
enum CaseFolding {
    /// Names that refer to the same lock have the same physical name.
    InClient,
    /// The physical names differ, but the server treats them as one lock. MySQL does this with `names=exact`.
    OnServer,
}

fn lowercase_target(target: &Target) -> Target {
    let name = target.name.as_str().to_lowercase();
    Target { name: Name::new(name).unwrap(), primitive: target.primitive }
}

fn lowercase_attempt(attempt: &Attempt) -> Attempt {
    let spec = Spec { target: lowercase_target(&attempt.spec.target), ..Spec::clone(&attempt.spec) };
    Attempt { id: attempt.id, spec: Arc::new(spec), waits: attempt.waits }
}

impl Backend for IgnoresCase {
    fn kind(&self) -> &'static str {
        "ignores_case"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.0.capabilities();
        capabilities.may_ignore_case = self.1 == CaseFolding::OnServer;
        capabilities
    }

    fn start(&self, environment: Environment) {
        self.0.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.0.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        match self.1 {
            CaseFolding::InClient => self.0.physical_name(&lowercase_target(target)),
            CaseFolding::OnServer => self.0.physical_name(target),
        }
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.0.check()
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        Some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async { LocalBackend::try_acquire(self, attempt) })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async { self.0.enqueue(&lowercase_attempt(attempt)).await })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async { self.0.abandon(&attempts.iter().map(lowercase_attempt).collect::<Vec<_>>()).await })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async { holds.iter().map(|hold| LocalBackend::release(self, hold)).collect() })
    }
}

impl LocalBackend for IgnoresCase {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        LocalBackend::try_acquire(&self.0, &lowercase_attempt(attempt))
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        LocalBackend::release(&self.0, &Holding { attempt: lowercase_attempt(&hold.attempt), state: None })
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        LocalBackend::mint(&self.0, &Holding { attempt: lowercase_attempt(&hold.attempt), state: None })
    }
}

fn locks() -> Locks {
    Locks::new(IgnoresCase(MemoryBackend::new(), CaseFolding::InClient))
}

/// `UPPER` and `LOWER` name the same lock. They look like hexadecimal keys, which can be spelled in several ways, so
/// `acquire_all` treats them as possible aliases.
const UPPER: &str = "ABCDEF0123456789";
const LOWER: &str = "abcdef0123456789";

#[tokio::test]
async fn two_names_of_one_lock_are_acquired_once() {
    let locks = locks();
    for names in [[UPPER, LOWER, "m"], [LOWER, "m", UPPER]] {
        let all = with_timeout(locks.acquire_all(names)).await.unwrap();
        assert_eq!(all.names().collect::<Vec<_>>(), [UPPER, "m"], "sorted by the bytes of the names");
        assert!(locks.mutex(LOWER).try_acquire().await.unwrap().is_none());
        drop(all);
        assert!(locks.try_acquire_all(names).await.unwrap().is_some());
    }
}

#[test]
fn acquire_all_calls_that_use_different_aliases_do_not_deadlock() {
    run_with_timeout(|| {
        let locks = locks();
        std::thread::scope(|scope| {
            // Each call sorts its names bytewise, so the two calls acquire the same locks in opposite orders.
            for names in [[UPPER, "Z"], ["Z", LOWER]] {
                let locks = &locks;
                scope.spawn(move || {
                    for _ in 0..200 {
                        let all = pollster::block_on(locks.acquire_all(names)).unwrap();
                        assert_eq!(all.names().collect::<Vec<_>>(), names);
                        std::thread::sleep(Duration::from_micros(50));
                    }
                });
            }
        });
    });
}

#[tokio::test]
async fn acquire_all_with_an_alias_times_out_and_leaves_nothing() {
    let locks = locks();
    for taken in ["m", UPPER] {
        let guard = locks.mutex(taken).acquire().await.unwrap();
        let limit = Duration::from_millis(50);
        assert!(locks.try_acquire_all_for([LOWER, "m"], limit).await.unwrap().is_none());
        assert!(locks.try_acquire_all([LOWER, "m"]).await.unwrap().is_none());
        drop(guard);
        for name in [LOWER, "m"] {
            // Use a timeout, because the timed-out call's queue entry is removed in the background.
            drop(locks.mutex(name).acquire_timeout(TIMEOUT).await.unwrap());
        }
    }
}

#[tokio::test]
async fn acquire_all_with_an_alias_accepts_the_longest_timeout() {
    let limit = Duration::MAX - Duration::from_nanos(1);
    assert!(locks().try_acquire_all_for([LOWER, "m"], limit).await.unwrap().is_some());
}

/// Returns whether `acquire_all` holds `first` while it waits for a lock that sorts after it.
async fn holds_while_waiting(locks: &Locks, first: &str) -> bool {
    let _guard = locks.mutex("z").acquire().await.unwrap();
    let mut all = pin!(locks.acquire_all([first, "z"]));
    assert!(poll_once(all.as_mut()).is_pending());
    locks.mutex(first).try_acquire().await.unwrap().is_none()
}

#[tokio::test]
async fn acquire_all_with_another_spelling_of_a_path_holds_nothing_while_waiting() {
    for name in ["./b", "a/./b", "a//b", "b/", "b/.", "/b"] {
        assert!(!holds_while_waiting(&locks(), name).await, "{name}");
    }
    for name in ["a/b", "a.b", ".b", "B"] {
        assert!(holds_while_waiting(&locks(), name).await, "{name}");
    }
}

#[tokio::test]
async fn acquire_all_with_capitals_on_mysql_holds_nothing_while_waiting() {
    let locks = || Locks::new(IgnoresCase(MemoryBackend::new(), CaseFolding::OnServer));
    assert!(!holds_while_waiting(&locks(), "B").await);
    assert!(holds_while_waiting(&locks(), "b").await);
}
