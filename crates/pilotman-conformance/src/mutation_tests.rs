//! Checks that the suite catches bugs, by running cases against deliberately broken backends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Environment, Extensions, ForceRelease, Grant, Holding, Inspect, Inspection, Outcome,
    Prepared, Purpose, Released, Renewal, Spec,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, Fencing, LockOptions, Name, Result, Target};

use crate::case;
use crate::context::{Ctx, STEP_TIMEOUT, random};
use crate::under_test::UnderTest;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    /// No defect, so every case must pass.
    None,
    /// Every attempt gets the lock.
    NoExclusion,
    /// Sometimes a second attempt gets the lock.
    RareDoubleGrant,
    /// A release succeeds but does nothing.
    NoRelease,
    /// A release ends the hold of another holder.
    ReleasesOthers,
    /// The lock of an abandoned attempt stays taken.
    NoAbandon,
    /// Every hold has the same token.
    SameToken,
    /// Renewals succeed but do nothing.
    NoRenewal,
    /// Names are case-insensitive.
    FoldsCase,
    /// Long names are truncated.
    TruncatesNames,
    /// `inspect` shows no holders.
    HidesHolders,
}

#[derive(Debug)]
struct BrokenBackend {
    inner: MemoryBackend,
    defect: Defect,
    /// Counts attempts across all backends in one case.
    attempt_count: Arc<AtomicU64>,
}

impl BrokenBackend {
    /// Returns the attempt to pass to the inner backend, with its name mangled if that is the defect.
    fn map_attempt(&self, attempt: &Attempt) -> Attempt {
        let name = attempt.spec.target.name.as_str();
        let name = match self.defect {
            Defect::FoldsCase => name.to_lowercase(),
            Defect::TruncatesNames => name.chars().take(200).collect(),
            _ => return attempt.clone(),
        };
        let name = if attempt.spec.target.name.is_physical() { Name::physical(name) } else { Name::new(name) };
        let target = Target { name: name.expect("the mangled name should be valid"), ..attempt.spec.target.clone() };
        Attempt { spec: Arc::new(Spec { target, ..(*attempt.spec).clone() }), ..attempt.clone() }
    }

    fn map_holds(&self, holds: &[Arc<Holding>]) -> Vec<Arc<Holding>> {
        let change = |hold: &Arc<Holding>| Arc::new(Holding { attempt: self.map_attempt(&hold.attempt), state: None });
        holds.iter().map(change).collect()
    }

    /// Returns a made-up grant if the defect lets this attempt bypass the lock.
    fn false_grant(&self) -> Option<Grant> {
        let count = self.attempt_count.fetch_add(1, Ordering::Relaxed);
        match self.defect {
            Defect::NoExclusion => {}
            Defect::RareDoubleGrant if count % 8 == 7 => {}
            _ => return None,
        }
        Some(Grant { token: Some((1 << 40) + count), ..Grant::default() })
    }

    fn with_token(&self, mut grant: Grant) -> Grant {
        if self.defect == Defect::SameToken {
            grant.token = Some(7);
        }
        grant
    }
}

impl Backend for BrokenBackend {
    fn kind(&self) -> &'static str {
        "broken"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.fencing = Fencing::Always;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.list = self.inner.extensions().list;
        extensions.force_release = self.inner.extensions().force_release;
        extensions.upgrade = self.inner.extensions().upgrade;
        extensions
    }

    fn start(&self, environment: Environment) {
        self.inner.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.inner.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.inner.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.check()
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        self.inner.ready(purpose)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            if let Some(grant) = self.false_grant() {
                return Ok(Outcome::Granted(grant));
            }
            Ok(match Backend::try_acquire(&self.inner, &self.map_attempt(attempt)).await? {
                Outcome::Granted(grant) => Outcome::Granted(self.with_token(grant)),
                contended => contended,
            })
        })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            if let Some(grant) = self.false_grant() {
                return Ok(grant);
            }
            let attempt = self.map_attempt(attempt);
            self.inner.enqueue(&attempt).await.map(|grant| self.with_token(grant))
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            if self.defect == Defect::NoAbandon {
                return attempts.iter().map(|_| Ok(())).collect();
            }
            let attempts: Vec<_> = attempts.iter().map(|attempt| self.map_attempt(attempt)).collect();
            self.inner.abandon(&attempts).await
        })
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            match self.defect {
                // A made-up grant must not give itself away at a hand-off either, here or in `mint`.
                Defect::NoRenewal | Defect::NoExclusion | Defect::RareDoubleGrant => {
                    holds.iter().map(|_| Ok(Renewal::Renewed { valid_from: None })).collect()
                }
                _ => self.inner.renew(&self.map_holds(holds)).await,
            }
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move {
            match self.defect {
                Defect::NoRelease => holds.iter().map(|_| Ok(Released::Free { others_wait: false })).collect(),
                Defect::ReleasesOthers => {
                    for hold in holds {
                        drop(self.inner.force_release(&hold.attempt.spec.target, None).await);
                    }
                    holds.iter().map(|_| Ok(Released::Free { others_wait: false })).collect()
                }
                // A made-up grant must not give itself away at its release: a case has to notice the overlap.
                Defect::NoExclusion | Defect::RareDoubleGrant => {
                    drop(Backend::release(&self.inner, holds).await);
                    holds.iter().map(|_| Ok(Released::Free { others_wait: false })).collect()
                }
                _ => Backend::release(&self.inner, &self.map_holds(holds)).await,
            }
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            match self.defect {
                Defect::SameToken => Ok(7),
                Defect::NoExclusion | Defect::RareDoubleGrant => Backend::mint(&self.inner, hold).await.or(Ok(1 << 41)),
                _ => Backend::mint(&self.inner, hold).await,
            }
        })
    }
}

impl Inspect for BrokenBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let mut found = self.inner.inspect(target).await?;
            if self.defect == Defect::HidesHolders {
                found.holders.clear();
            }
            Ok(found)
        })
    }
}

/// Runs one case against a backend with this defect. Returns the message with which the case failed, if it did.
fn failure(defect: Defect, name: &str) -> Option<String> {
    let variant = case::all_variants().into_iter().find(|variant| variant.name == name);
    let variant = variant.unwrap_or_else(|| panic!("there is no case {name}"));
    let attempt_count = Arc::new(AtomicU64::new(0));
    let connect = move |place: &str| BrokenBackend {
        inner: MemoryBackend::shared(place),
        defect,
        attempt_count: attempt_count.clone(),
    };
    let under_test = Arc::new(UnderTest::new("broken", connect).short_lease(Duration::from_secs(2)));
    let (sender, receiver) = std::sync::mpsc::channel();
    let case = std::thread::spawn(move || {
        let ctx = Ctx::new(under_test, format!("mutation-{:016x}", random()), variant.form, &variant.name);
        variant.run(&ctx);
        ctx.finish();
        // The receiver may have given up.
        let _ = sender.send(());
    });
    let outcome = receiver.recv_timeout(6 * STEP_TIMEOUT);
    assert_ne!(outcome, Err(RecvTimeoutError::Timeout), "{name} hangs with {defect:?}");
    case.join().err().map(|panic| crate::runner::panic_message(&*panic))
}

/// Asserts that a case passes without the defect, and that with it, the case fails with this message. Any other failure
/// might come from a slow machine.
#[track_caller]
fn check(defect: Defect, case: &str, message: &str) {
    assert_eq!(failure(Defect::None, case), None, "{case} fails without a defect");
    let found = failure(defect, case);
    assert!(found.as_ref().is_some_and(|found| found.contains(message)), "{case} with {defect:?}: {found:?}");
}

#[test]
fn exclusion() {
    check(Defect::NoExclusion, "async::mutex::excludes_other_clients", "was free");
    check(Defect::NoExclusion, "blocking::writer_as_mutex::excludes_other_clients", "was free");
    check(Defect::RareDoubleGrant, "async::mutex::parallelism", "two holders at once");
    check(Defect::RareDoubleGrant, "blocking::semaphore::parallelism", "too many holders");
}

#[test]
fn releases() {
    check(Defect::NoRelease, "async::mutex::basic", "should be free after its release");
    check(Defect::NoRelease, "blocking::mutex::a_waiter_gets_it", "can't acquire the lock");
    check(Defect::ReleasesOthers, "async::loss::a_late_release_spares_the_next_holder", "right: Held");
    check(Defect::ReleasesOthers, "async::stale::reader::release_spares_the_next_holder", "was free");
}

#[test]
fn abandonment() {
    check(Defect::NoAbandon, "async::timeouts::a_lost_answer_leaves_nothing", "can't acquire the lock");
}

#[test]
fn tokens() {
    check(Defect::SameToken, "async::tokens::mutex::increase_over_clean_releases", "must increase");
    check(Defect::SameToken, "async::tokens::increase_over_a_thousand_hand_offs", "must increase");
}

#[test]
fn renewals() {
    check(Defect::NoRenewal, "blocking::lease::mutex::is_renewed_while_held", "was free");
}

#[test]
fn names() {
    check(Defect::FoldsCase, "async::names::mutex::case_matters", "collides");
    check(Defect::FoldsCase, "async::names::mutex::odd_names_are_different_locks", "collides");
    check(Defect::TruncatesNames, "blocking::names::writer::ten_thousand_characters", "collides");
}

#[test]
fn inspection() {
    check(Defect::HidesHolders, "async::inspect::mutex::shows_the_holder", "0 instead of 1");
}
