//! Defines test cases and their variants, and selects those that apply to a backend.
//!
//! A *form* is the async or the blocking API. A *claim* is a feature that the backend's [`Capabilities`] report.

use std::collections::{BTreeMap, BTreeSet};

use pilotman_core::backend::{Backend, Support};

use crate::api::{Client, Form, Kind, Lock};
use crate::context::Ctx;
use crate::under_test::{LeaseCases, UnderTest};

/// The APIs that a case uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forms {
    Both,
    Async,
    Blocking,
}

/// A test case, which runs on every backend that claims the required capabilities.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    /// The claims that the case needs and tests, by their names in [`Capabilities::claims`]. The list can also contain
    /// any of four conditions that aren't claims; see [`is_met`].
    pub(crate) needs: &'static [&'static str],
    pub(crate) forms: Forms,
    pub(crate) run: Run,
}

#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// Runs once.
    Plain(fn(&Ctx)),
    /// Runs once for each of these primitives.
    Exclusive(&'static [Exclusive], fn(&Ctx, Exclusive)),
}

/// A primitive with which a case keeps a rival out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exclusive {
    Mutex,
    Writer,
    Upgradeable,
    /// A semaphore with one permit.
    Semaphore1,
    /// A semaphore with five permits, four of which another client holds.
    Semaphore5,
    /// Two mutexes at once.
    MultiMutex,
    /// A read, which keeps out only writers.
    Reader,
    /// A semaphore with two permits, which the case has to fill itself.
    Semaphore2,
}

impl Exclusive {
    /// The primitives that can serve as a mutex.
    pub(crate) const EACH: &[Self] =
        &[Self::Mutex, Self::Writer, Self::Upgradeable, Self::Semaphore1, Self::Semaphore5, Self::MultiMutex];

    pub(crate) const WITH_READER: &[Self] = &[
        Self::Mutex,
        Self::Writer,
        Self::Upgradeable,
        Self::Semaphore1,
        Self::Semaphore5,
        Self::MultiMutex,
        Self::Reader,
    ];

    /// One primitive for each kind of hold that a backend has.
    pub(crate) const DISTINCT: &[Self] =
        &[Self::Mutex, Self::Writer, Self::Upgradeable, Self::Semaphore5, Self::Reader];

    fn group(self) -> &'static str {
        match self {
            Self::Mutex => "mutex",
            Self::Writer => "writer_as_mutex",
            Self::Upgradeable => "upgradeable_as_mutex",
            Self::Semaphore1 => "semaphore_1_as_mutex",
            Self::Semaphore5 => "semaphore_5_as_mutex",
            Self::MultiMutex => "all_as_mutex",
            Self::Reader => "reader",
            Self::Semaphore2 => "semaphore",
        }
    }

    fn needs(self) -> &'static [&'static str] {
        match self {
            Self::Mutex | Self::MultiMutex => &["mutex"],
            Self::Writer | Self::Reader => &["rw_lock"],
            Self::Upgradeable => &["upgradeable"],
            Self::Semaphore1 | Self::Semaphore2 | Self::Semaphore5 => &["semaphore"],
        }
    }

    /// Returns the kind of lock to acquire. For `MultiMutex`, the second mutex's name is derived from `name`.
    pub(crate) fn kind(self, name: &str) -> Kind {
        match self {
            Self::Mutex => Kind::Mutex,
            Self::Writer => Kind::Writer,
            Self::Upgradeable => Kind::Upgradeable,
            Self::Semaphore1 => Kind::Permit(1),
            Self::Semaphore5 => Kind::Permit(5),
            Self::MultiMutex => Kind::MultiMutex(vec![format!("{name}-too")]),
            Self::Reader => Kind::Reader,
            Self::Semaphore2 => Kind::Permit(2),
        }
    }

    /// Returns a new lock name, after passing it to [`Self::prepare_name`].
    pub(crate) fn name(self, ctx: &Ctx) -> String {
        let name = ctx.name();
        self.prepare_name(ctx, &name);
        name
    }

    /// Registers a name for the leak check. For `Semaphore5`, also takes four of the five permits.
    pub(crate) fn prepare_name(self, ctx: &Ctx, name: &str) {
        ctx.track(self.kind(name), name);
        if self == Self::Semaphore5 {
            let other = ctx.long_lease_client().semaphore(name, 5);
            for _ in 0..4 {
                ctx.keep(other.take());
            }
        }
    }

    pub(crate) fn lock(self, client: &Client, name: &str) -> Lock {
        client.lock(self.kind(name), name)
    }

    /// Returns a lock that a hold of [`Self::lock`] keeps out.
    pub(crate) fn rival(self, client: &Client, name: &str) -> Lock {
        client.lock(self.kind(name).rival(), name)
    }
}

/// A case with one API and one primitive.
pub(crate) struct Variant {
    pub(crate) name: String,
    /// The group and the name of the case that this variant belongs to.
    case_name: (&'static str, &'static str),
    pub(crate) form: Form,
    exclusive: Option<Exclusive>,
    pub(crate) needs: Vec<&'static str>,
    /// Whether the case has to wait for a lease to be renewed or to expire.
    pub(crate) waits_for_leases: bool,
    case: Run,
}

impl Variant {
    /// Returns whether this is one of the few fast variants that show that a setup keeps a second holder out.
    pub(crate) fn is_basic(&self) -> bool {
        match self.case_name {
            ("sharing" | "stale", _) => true,
            ("mutex", "excludes_other_clients") | ("tokens", "increase_over_a_loss") => self.represents_its_kind(),
            _ => false,
        }
    }

    /// Returns whether this variant tests loss or renewal for its kind of lock. Backends often have separate code for
    /// each kind.
    pub(crate) fn tests_loss_of_its_kind(&self) -> bool {
        matches!(self.case_name, ("loss" | "lease", _)) && self.exclusive.is_some() && self.represents_its_kind()
    }

    fn represents_its_kind(&self) -> bool {
        self.form == Form::Async && self.exclusive.is_none_or(|kind| Exclusive::DISTINCT.contains(&kind))
    }

    pub(crate) fn run(&self, ctx: &Ctx) {
        match (self.case, self.exclusive) {
            (Run::Plain(run), _) => run(ctx),
            (Run::Exclusive(_, run), Some(exclusive)) => run(ctx, exclusive),
            (Run::Exclusive(..), None) => unreachable!("an exclusive case needs a primitive"),
        }
    }
}

impl Case {
    /// Returns all variants of this case, regardless of what the backend claims.
    fn variants(&self) -> Vec<Variant> {
        let forms: &[Form] = match self.forms {
            Forms::Both => &[Form::Async, Form::Blocking],
            Forms::Async => &[Form::Async],
            Forms::Blocking => &[Form::Blocking],
        };
        let exclusives: Vec<Option<Exclusive>> = match self.run {
            Run::Plain(_) => vec![None],
            Run::Exclusive(kinds, _) => kinds.iter().copied().map(Some).collect(),
        };
        let variant = |form: Form, exclusive: Option<Exclusive>| {
            let group = match exclusive {
                Some(exclusive) if self.group == "mutex" => exclusive.group().to_owned(),
                Some(exclusive) => format!("{}::{}", self.group, exclusive.group().trim_end_matches("_as_mutex")),
                None => self.group.to_owned(),
            };
            let mut needs = self.needs.to_vec();
            needs.extend(exclusive.map(Exclusive::needs).unwrap_or_default());
            Variant {
                name: format!("{}::{group}::{}", form.as_str(), self.name),
                case_name: (self.group, self.name),
                form,
                exclusive,
                needs,
                // In the named cases, a holder dies, and its lock is freed only when the lease expires.
                waits_for_leases: ["lease", "detach"].contains(&self.group)
                    || ["exit_without_release", "kill", "kill_in_real_time"].contains(&self.name)
                    || self.needs.contains(&"lease") && self.group == "stale",
                case: self.run,
            }
        };
        forms.iter().flat_map(|form| exclusives.iter().map(|exclusive| variant(*form, *exclusive))).collect()
    }
}

/// Returns all variants of all cases.
pub(crate) fn all_variants() -> Vec<Variant> {
    crate::cases::all().iter().flat_map(Case::variants).collect()
}

/// Returns whether the backend meets a requirement of a case. `need` is either the name of a claim or one of the
/// conditions `no fencing`, `no lease`, `detach` and `lose`. `lose` means that the suite can force a loss.
fn is_met(need: &str, under_test: &UnderTest, backend: &dyn Backend) -> bool {
    let capabilities = &backend.capabilities();
    match need {
        "lose" => Ctx::can_lose(under_test, capabilities),
        "detach" => capabilities.detach,
        "list" => backend.extensions().list.is_some_and(|list| list.support() != Support::Never),
        "no fencing" => capabilities.fencing == pilotman_core::Fencing::None,
        "no lease" => capabilities.lease.is_none(),
        claim => capabilities.claims().into_iter().any(|(name, claimed)| name == claim && claimed),
    }
}

/// The claims that the suite knows. A backend that claims anything else fails the suite until cases are added.
pub(crate) const KNOWN_CLAIMS: [&str; 16] = [
    "mutex",
    "rw_lock",
    "upgradeable",
    "semaphore",
    "writer_preference",
    "fifo",
    "fencing",
    "lease",
    "loss",
    "cross_process",
    "inspect",
    "list",
    "force_release",
    "records",
    "physical_names",
    "prune",
];

/// Returns the variants that this backend's claims and options allow.
pub(crate) fn applicable_variants(under_test: &UnderTest, backend: &dyn Backend) -> Vec<Variant> {
    let capabilities = backend.capabilities();
    let wanted = |variant: &Variant| {
        let is_async = variant.form == Form::Async;
        let needs_lease_wait = capabilities.lease.is_some() && variant.waits_for_leases;
        let lease_cases_allow = match under_test.lease_cases {
            LeaseCases::All => true,
            LeaseCases::Async => is_async || !needs_lease_wait,
            LeaseCases::None => !needs_lease_wait,
        };
        lease_cases_allow && (is_async || !under_test.async_only)
    };
    let applies =
        |variant: &Variant| wanted(variant) && variant.needs.iter().all(|need| is_met(need, under_test, backend));
    all_variants().into_iter().filter(applies).collect()
}

/// Selects the variants of a default run (the *quick tier*): one variant of each case, and the basic ones. The choice
/// depends only on the names of the backend and the case. So backends cover different variants, and a new case changes
/// nothing for the others.
pub(crate) fn quick_tier(applicable: &[Variant], backend: &str) -> BTreeSet<String> {
    let mut by_case = BTreeMap::<_, Vec<&Variant>>::new();
    for variant in applicable {
        by_case.entry(variant.case_name).or_default().push(variant);
    }
    let one_of_each = by_case.iter().map(|(&(group, case), variants)| {
        let sum: usize = [backend, group, case].into_iter().flat_map(str::bytes).map(usize::from).sum();
        variants[sum % variants.len()]
    });
    let basic = applicable.iter().filter(|variant| variant.is_basic());
    one_of_each.chain(basic).map(|variant| variant.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_core::memory::MemoryBackend;

    fn memory_variants() -> Vec<Variant> {
        let under_test = UnderTest::new("memory", MemoryBackend::shared);
        applicable_variants(&under_test, &*under_test.backend("tiers"))
    }

    #[test]
    fn quick_tier_has_each_case_once_besides_the_basic_variants() {
        let all = memory_variants();
        let quick = quick_tier(&all, "memory");
        for variants in all.chunk_by(|one, next| one.case_name == next.case_name) {
            let chosen = || variants.iter().filter(|variant| quick.contains(&variant.name));
            assert!(chosen().count() >= 1, "{}", variants[0].name);
            assert!(chosen().filter(|variant| !variant.is_basic()).count() <= 1, "{}", variants[0].name);
        }
    }

    #[test]
    fn choice_of_a_variant_does_not_depend_on_other_cases() {
        let all = memory_variants();
        let cases = all.chunk_by(|one, next| one.case_name == next.case_name);
        let alone: BTreeSet<_> = cases.flat_map(|variants| quick_tier(variants, "memory")).collect();
        assert_eq!(alone, quick_tier(&all, "memory"));
    }

    #[test]
    fn renewal_is_tested_with_each_kind_of_lock() {
        let mut variants = memory_variants();
        variants.retain(|variant| variant.tests_loss_of_its_kind() && variant.name.ends_with("is_renewed_while_held"));
        let names: Vec<_> = variants.into_iter().map(|variant| variant.name).collect();
        let kinds = ["mutex", "writer", "upgradeable", "semaphore_5", "reader"];
        assert_eq!(names, kinds.map(|kind| format!("async::lease::{kind}::is_renewed_while_held")));
    }

    #[test]
    fn quick_tier_covers_every_form_and_primitive() {
        let all = memory_variants();
        let quick = quick_tier(&all, "memory");
        for word in ["async::", "blocking::", "writer", "upgradeable", "semaphore_1", "semaphore_5", "all"] {
            assert!(quick.iter().any(|name| name.contains(word)), "no case has {word}");
        }
    }

    #[test]
    fn different_backends_select_different_variants() {
        let all = memory_variants();
        assert_ne!(quick_tier(&all, "redis"), quick_tier(&all, "file"));
    }
}
