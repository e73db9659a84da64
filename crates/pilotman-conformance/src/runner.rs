//! Runs the cases as a test target with `harness = false`.
//!
//! The *full tier* runs each case with every API and primitive; the *quick tier* runs most cases once. A *place* is
//! a lock namespace. A *trial* is libtest-mimic's term for a test.

use std::any::Any;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use libtest_mimic::{Arguments, Completion, Failed, Trial};
use pilotman_core::backend::Backend;

use crate::case::{self, Variant};
use crate::child_process;
use crate::context::{Ctx, random};
use crate::repository;
use crate::under_test::UnderTest;

/// A case that takes longer than this is considered hung.
const CASE_TIMEOUT: Duration = Duration::from_secs(90);

/// The maximum number of locks that the quick tier's load test holds at once.
const QUICK_TIER_MAX_LOCKS: usize = 1000;

/// A placeholder namespace, used when a backend is created only to read its capabilities.
const PLACEHOLDER_PLACE: &str = "listing";

/// Runs the suite. Call this from the `main` of a test target with `harness = false`. The suite accepts the usual
/// arguments of `cargo test`.
///
/// The suite runs the same program again in child processes, so avoid side effects before this call.
#[must_use = "it is the exit code of the test target"]
pub fn main(under_test: UnderTest) -> ExitCode {
    run(vec![under_test], Tiers::FullOnly)
}

/// Runs the suite on several backends, in a quick tier or a full tier. Case names are prefixed with the backend's name.
///
/// The quick tier is the default. It runs each case once for each backend, and varies the API (async or blocking) and
/// the primitive from case to case. A few fast cases of exclusion and loss run with each kind of lock. The full tier,
/// `cargo test -- --include-ignored`, runs every case with both APIs and all primitives. It includes the backends that
/// are [only in the full tier](UnderTest::full_tier_only).
///
/// As with [`main`], avoid side effects before this call.
#[must_use = "it is the exit code of the test target"]
pub fn main_all(backends: impl IntoIterator<Item = UnderTest>) -> ExitCode {
    run(backends.into_iter().collect(), Tiers::QuickAndFull)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tiers {
    FullOnly,
    QuickAndFull,
}

/// Returns how many cases run at once without `--test-threads`. Like Rust's own harness, it reads a variable.
fn default_threads() -> usize {
    // Cases mostly wait, so more can run at once than there are processors.
    std::env::var("RUST_TEST_THREADS").ok().and_then(|count| count.parse().ok()).unwrap_or(4)
}

fn run(backends: Vec<UnderTest>, tiers: Tiers) -> ExitCode {
    if let Some(code) = child_process::run_if_child(&backends) {
        return code;
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert_with(default_threads);
    let is_full = tiers == Tiers::FullOnly || arguments.include_ignored || arguments.ignored;
    let mut shared = Vec::new();
    let mut trials = Vec::new();
    for mut under_test in backends {
        if under_test.full_tier_only && !is_full && !arguments.list && !repository::runs_basic_cases(&under_test.name) {
            continue;
        }
        if !is_full {
            under_test.names = under_test.names.min(QUICK_TIER_MAX_LOCKS);
        }
        if let Some(settle) = under_test.settle {
            crate::api::raise_settle_time(settle);
        }
        let (place, kept) = Place::for_backend(&under_test, arguments.list);
        let under_test = Arc::new(under_test);
        let (all, quick) = backend_trials(&under_test, &place, tiers);
        // Omit ignored cases, which would drown out the results. `--list` still shows them.
        trials.extend(all.into_iter().filter(|trial| is_full || arguments.list || quick.contains(trial.name())));
        // `kept` owns what the set-up started, such as a server, so it must live until the end.
        shared.push((under_test, place, kept));
    }
    let conclusion = libtest_mimic::run(&arguments, trials);
    if !arguments.list {
        for (under_test, place, _kept) in &shared {
            if let Place::Shared(place) = place {
                under_test.check_leaks(place);
                under_test.clean(place);
            }
        }
    }
    conclusion.exit_code()
}

/// How a backend's cases are assigned a place (a lock namespace).
#[derive(Debug, Clone, PartialEq, Eq)]
enum Place {
    /// All cases share one place.
    Shared(String),
    /// Each case has a new place.
    PerCase,
}

impl Place {
    /// Returns the place, and a value (such as a running server) that must stay alive until the cases end.
    fn for_backend(under_test: &UnderTest, only_list: bool) -> (Self, Option<Box<dyn Any>>) {
        match (under_test.take_set_up(), under_test.fixed_place()) {
            (Some(_), _) if only_list => (Self::Shared(PLACEHOLDER_PLACE.to_owned()), None),
            (Some(set_up), _) => {
                let (place, kept) = set_up();
                (Self::Shared(place), Some(kept))
            }
            (None, Some(fixed)) if !under_test.has_each_case() => (Self::Shared(fixed.to_owned()), None),
            (None, _) => (Self::PerCase, None),
        }
    }
}

/// Returns a place that no other case uses, and a value that must stay alive until the case ends.
fn new_place(under_test: &UnderTest) -> (String, Option<Box<dyn Any>>) {
    match under_test.prepare_case() {
        Some((place, kept)) => (place, Some(kept)),
        None => (format!("conformance-{}-{:08x}", std::process::id(), random() as u32), None),
    }
}

/// Returns all trials of a backend, and the names of those in the quick tier.
fn backend_trials(under_test: &Arc<UnderTest>, place: &Place, tiers: Tiers) -> (Vec<Trial>, BTreeSet<String>) {
    let probe_place = match place {
        Place::Shared(place) => place.clone(),
        Place::PerCase if under_test.has_each_case() => PLACEHOLDER_PLACE.to_owned(),
        Place::PerCase => new_place(under_test).0,
    };
    let backend = under_test.backend(&probe_place);
    let mut chosen = case::applicable_variants(under_test, &*backend);
    // Start the slow cases first, so that others run in the meantime.
    chosen.sort_by_key(|variant| !variant.waits_for_leases);
    let prefix = match tiers {
        Tiers::FullOnly => String::new(),
        Tiers::QuickAndFull => format!("{}::", under_test.name),
    };
    let names = |wanted: fn(&Variant) -> bool| -> BTreeSet<String> {
        chosen.iter().filter(|variant| wanted(variant)).map(|variant| variant.name.clone()).collect()
    };
    let mut selected = case::quick_tier(&chosen, &under_test.name);
    if repository::runs_one_variant() {
        selected.extend(names(Variant::tests_loss_of_its_kind));
    }
    let quick = match tiers {
        _ if under_test.full_tier_only && repository::runs_basic_cases(&under_test.name) => names(Variant::is_basic),
        _ if under_test.full_tier_only => BTreeSet::new(),
        Tiers::FullOnly => names(|_| true),
        Tiers::QuickAndFull => selected.clone(),
    };
    let mut quick_trial_names: BTreeSet<String> = quick.iter().map(|name| format!("{prefix}{name}")).collect();
    let mut trials = Vec::new();
    if !under_test.full_tier_only {
        trials = claim_trials(under_test, &prefix, &*backend, &chosen);
        quick_trial_names.extend(trials.iter().map(|trial| trial.name().to_owned()));
    }
    if repository::runs_one_variant() {
        chosen.retain(|variant| selected.contains(&variant.name));
    }
    for variant in chosen {
        let is_quick = quick.contains(&variant.name);
        trials.push(trial(under_test, place, &prefix, variant).with_ignored_flag(!is_quick));
    }
    (trials, quick_trial_names)
}

/// Cases with many locks or callers. They run one at a time, because several would exceed the limit of open files or
/// overload a slow server.
const HEAVY_CASES: [&str; 7] = [
    "a_prefix_is_another_name",
    "increase_over_a_thousand_hand_offs",
    "many_names_at_once",
    "many_waiters_on_one_name",
    "odd_names_are_different_locks",
    "opposite_orders_do_not_deadlock",
    "parallelism",
];
static HEAVY_CASE_MUTEX: Mutex<()> = Mutex::new(());
/// Keeps other cases out of a shared place while it is pruned.
static SHARED_PLACE: RwLock<()> = RwLock::new(());

fn trial(under_test: &Arc<UnderTest>, place: &Place, prefix: &str, variant: Variant) -> Trial {
    let under_test = under_test.clone();
    let place = place.clone();
    let name = format!("{prefix}{}", variant.name);
    Trial::ignorable_test(name.clone(), move || {
        let is_heavy = HEAVY_CASES.iter().any(|case| variant.name.ends_with(case));
        let _heavy_case_guard = is_heavy.then(|| HEAVY_CASE_MUTEX.lock().unwrap_or_else(PoisonError::into_inner));
        let _place_guards = (place != Place::PerCase).then(|| {
            if variant.needs.contains(&"prune") {
                (None, Some(SHARED_PLACE.write()))
            } else {
                (Some(SHARED_PLACE.read()), None)
            }
        });
        // Run the case on its own thread, to detect a hang.
        let (sender, done) = std::sync::mpsc::channel();
        let case = std::thread::Builder::new().name(name).spawn(move || {
            let skipped = run_case(&under_test, place, &variant);
            // The send fails if the case took so long that the receiver gave up.
            let _ = sender.send(skipped);
        })?;
        // Heavy cases need up to 20 s of processor time, which can take minutes on a busy machine.
        let timeout = if is_heavy { 3 * CASE_TIMEOUT } else { CASE_TIMEOUT };
        match done.recv_timeout(timeout) {
            Ok(None) => Ok(Completion::Completed),
            Ok(Some(reason)) => Ok(Completion::ignored_with(reason)),
            Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {
                Err(Failed::from(format!("the case did not finish within {timeout:?}")))
            }
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => match case.join() {
                Ok(()) => Err(Failed::from("the case ended without a result")),
                Err(panic) => Err(Failed::from(panic_message(&*panic))),
            },
        }
    })
}

/// Runs a case. Returns the reason if it was skipped.
fn run_case(under_test: &Arc<UnderTest>, place: Place, variant: &Variant) -> Option<String> {
    let (place, has_own_place, _kept) = match place {
        Place::Shared(place) => (place, false, None),
        Place::PerCase => {
            let (place, kept) = new_place(under_test);
            (place, true, kept)
        }
    };
    let ctx = Ctx::new(under_test.clone(), place.clone(), variant.form, &variant.name);
    variant.run(&ctx);
    let skipped = ctx.skipped();
    ctx.finish();
    if has_own_place {
        under_test.check_leaks(&place);
        under_test.clean(&place);
    }
    skipped
}

pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    text.unwrap_or("the case panicked").to_owned()
}

/// Returns the capabilities that don't agree with the backend's extensions, as in a wrapper that forwards only the former.
fn mismatched_claims(backend: &dyn Backend) -> Vec<&'static str> {
    let claimed = backend.capabilities();
    let offered = backend.extensions().capabilities();
    let pairs = [
        ("inspect", claimed.inspect, offered.inspect),
        ("list", claimed.list, offered.list),
        ("force_release", claimed.force_release, offered.force_release),
        ("prune", claimed.prune, offered.prune),
        ("records", claimed.records, offered.records),
        ("detach", claimed.detach, offered.detach),
        ("upgradeable", claimed.upgradeable, offered.upgradeable),
    ];
    pairs.into_iter().filter(|(_, claimed, offered)| claimed != offered).map(|(name, ..)| name).collect()
}

/// Returns the trials which check that each of the backend's claimed capabilities is tested, that the suite knows every
/// capability, and that they agree with the extensions.
fn claim_trials(under_test: &Arc<UnderTest>, prefix: &str, backend: &dyn Backend, chosen: &[Variant]) -> Vec<Trial> {
    let capabilities = &backend.capabilities();
    let mismatched = mismatched_claims(backend);
    let claimed: Vec<_> =
        capabilities.claims().into_iter().filter_map(|(name, claimed)| claimed.then_some(name)).collect();
    let untested: Vec<_> =
        claimed.iter().filter(|claim| !chosen.iter().any(|variant| variant.needs.contains(claim))).copied().collect();
    let unknown: Vec<_> = capabilities
        .claims()
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| !case::KNOWN_CLAIMS.contains(name))
        .collect();
    let cant_cause_loss = capabilities.loss && !Ctx::can_lose(under_test, capabilities);
    let claims_nothing = claimed.is_empty();
    vec![
        Trial::test(format!("{prefix}claims::each_claim_has_cases"), move || {
            if cant_cause_loss {
                return Err("`loss` is claimed, but the suite can't cause one: set the `lose` hook".into());
            }
            if claims_nothing {
                return Err("the backend claims nothing, so nothing would be tested".into());
            }
            if untested.is_empty() {
                Ok(())
            } else {
                Err(format!("claimed, but no case tests it: {}", untested.join(", ")).into())
            }
        }),
        Trial::test(format!("{prefix}claims::each_claim_is_known"), move || {
            if unknown.is_empty() {
                Ok(())
            } else {
                Err(format!("this version of the suite doesn't know these claims: {}", unknown.join(", ")).into())
            }
        }),
        Trial::test(format!("{prefix}claims::claims_follow_from_extensions"), move || {
            if mismatched.is_empty() {
                Ok(())
            } else {
                let advice =
                    "start `capabilities` with `self.extensions().capabilities()`, and let a wrapper forward both";
                Err(format!("the capabilities and the extensions differ in: {}; {advice}", mismatched.join(", "))
                    .into())
            }
        }),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_core::memory::MemoryBackend;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Returns a backend with a fixed place, and with a `set_up` function that counts its calls.
    fn with_counted_set_up(calls: &Arc<AtomicUsize>) -> UnderTest {
        let calls = calls.clone();
        UnderTest::new("counted", MemoryBackend::shared).place("fixed").set_up(move || {
            calls.fetch_add(1, Ordering::SeqCst);
            ("p40001-3fa2".to_owned(), Box::new("a server"))
        })
    }

    #[test]
    fn set_up_runs_once_and_its_value_is_kept() {
        let calls = Arc::default();
        let (place, kept) = Place::for_backend(&with_counted_set_up(&calls), false);
        assert_eq!(place, Place::Shared("p40001-3fa2".to_owned()));
        assert_eq!(kept.and_then(|kept| kept.downcast::<&str>().ok()).as_deref(), Some(&"a server"));
        assert_eq!(calls.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn listing_skips_set_up() {
        let calls = Arc::default();
        let (place, kept) = Place::for_backend(&with_counted_set_up(&calls), true);
        assert_eq!((place, kept.is_none()), (Place::Shared(PLACEHOLDER_PLACE.to_owned()), true));
        assert_eq!(calls.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn place_is_fixed_or_new_without_set_up() {
        let fixed = UnderTest::new("fixed", MemoryBackend::shared).place("fixed");
        assert_eq!(Place::for_backend(&fixed, false).0, Place::Shared("fixed".to_owned()));
        let new = UnderTest::new("new", MemoryBackend::shared);
        assert_eq!(Place::for_backend(&new, false).0, Place::PerCase);
        assert_ne!(new_place(&new).0, new_place(&new).0);
    }

    #[test]
    fn case_runs_at_its_prepared_place() {
        let events = Arc::new(std::sync::Mutex::new(Vec::new()));
        let checked = events.clone();
        let cleaned = events.clone();
        let count = AtomicUsize::new(0);
        let under_test = UnderTest::new("prepared", MemoryBackend::shared)
            .each_case(move || (format!("place-{}", count.fetch_add(1, Ordering::SeqCst)), Box::new(())))
            .leak_check(move |place| checked.lock().unwrap().push(format!("checked {place}")))
            .clean_up(move |place| cleaned.lock().unwrap().push(format!("cleaned {place}")));
        let under_test = Arc::new(under_test);
        let basic = "async::mutex::basic";
        for _ in 0..2 {
            let variant = case::all_variants().into_iter().find(|variant| variant.name == basic).unwrap();
            assert_eq!(run_case(&under_test, Place::PerCase, &variant), None);
        }
        assert_eq!(
            *events.lock().unwrap(),
            ["checked place-0", "cleaned place-0", "checked place-1", "cleaned place-1"]
        );
    }
}
