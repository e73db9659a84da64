//! Takes each lock in a main and a fallback directory, for setups in which some jobs can't see the main one.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BackendError, BoxFuture, Describe, Diagnose, Effect, Environment, Extensions, Finding,
    ForceRelease, Grant, Handles, Holder, Holding, Inspect, Inspection, LeaveFree, Leftover, List, ListFilter,
    ListedJob, LocalBackend, NewRecord, Outcome, Page, Prepared, Prune, Record, RecordKey, RecordStore, Released, Spec,
    Support, Tuning, Watch,
};
use pilotman_core::{Capabilities, Error, LockOptions, LossReason, Name, NameRule, Primitive, Result, Target};

use crate::FileBackend;
use crate::admin::holders::{is_same_hold, is_same_taker};
use crate::admin::{doctor, inspect};
use crate::disk::failure::skip_unusable;
use crate::disk::sys;
use crate::records::mutex_of;

/// A file backend that takes each lock in a main directory, and also in a fallback directory once that exists.
/// Processes that can't see the main directory use only the fallback. Created by [`FileBackend::with_fallback`].
#[derive(Debug)]
pub struct FallbackBackend {
    main: FileBackend,
    fallback: FileBackend,
}

/// One lock's spec, prepared once for each directory.
struct Specs {
    main: Arc<Spec>,
    /// `None` if the name is an absolute path that refers to the same file for both directories.
    fallback: Option<Arc<Spec>>,
}

/// The holds in each directory.
struct Holds {
    main: Holding,
    /// `None` if the attempt didn't use the fallback directory, for example because it didn't exist.
    fallback: Option<Holding>,
}

impl FileBackend {
    /// Also acquires each lock in `directory`, once that exists and belongs to this user. The backend never creates it.
    ///
    /// Use it if some jobs can't see the lock directory, such as services without access to home directories. Those
    /// jobs use `directory` alone.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::new`].
    pub fn with_fallback(self, directory: impl Into<PathBuf>) -> Result<FallbackBackend> {
        let mut options = self.options().clone();
        options.directory = directory.into();
        Ok(FallbackBackend { main: self, fallback: Self::new(options)? })
    }
}

fn sub_attempt(attempt: &Attempt, spec: &Arc<Spec>) -> Attempt {
    Attempt { id: attempt.id, spec: spec.clone(), waits: attempt.waits }
}

fn specs(attempt: &Attempt) -> &Specs {
    attempt.spec.prepared()
}

impl Backend for FallbackBackend {
    fn kind(&self) -> &'static str {
        self.main.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.main.capabilities()
    }

    fn tuning(&self) -> Tuning {
        self.main.tuning()
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.list = Some(self);
        extensions.force_release = Some(self);
        extensions.prune = Some(self);
        extensions.diagnose = Some(self);
        extensions.describe = Some(self);
        extensions.records = Some(self);
        extensions.leave_free = Some(self);
        extensions.handles = Some(self);
        extensions
    }

    fn start(&self, environment: Environment) {
        self.main.start(environment.clone());
        self.fallback.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        let (target, is_in_both) = self.target_in_both(target);
        let spec = |backend: &FileBackend| {
            let prepared = backend.prepare(&target, options)?;
            Result::Ok(Arc::new(Spec { target: target.clone(), options: options.clone(), lease: None, prepared }))
        };
        let fallback = is_in_both.then(|| spec(&self.fallback)).transpose()?;
        Ok(Arc::new(Specs { main: spec(&self.main)?, fallback }))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.main.physical_name(&self.target_in_both(target).0)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            self.main.check().await?;
            if self.uses_fallback()? { self.fallback.check().await } else { Ok(()) }
        })
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        Some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move { LocalBackend::try_acquire(self, attempt) })
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        Box::pin(async move {
            let specs = specs(attempt);
            let fallback = self.fallback_spec(specs)?;
            // Join only one directory's queue. Otherwise two waiters could each be first in one queue, and block each
            // other.
            let main = self.main.start_watch(&sub_attempt(attempt, &specs.main), fallback.is_none())?;
            let Some(spec) = fallback else { return Ok(main) };
            let fallback = self.fallback.watch(&sub_attempt(attempt, spec)).await?;
            Ok(Box::new(Either(main, fallback)) as Box<dyn Watch>)
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let mut results = Vec::new();
            for attempt in attempts {
                let specs = specs(attempt);
                let main = self.main.abandon(&[sub_attempt(attempt, &specs.main)]).await;
                let fallback = match &specs.fallback {
                    Some(spec) => self.fallback.abandon(&[sub_attempt(attempt, spec)]).await,
                    None => Vec::new(),
                };
                results.push(main.into_iter().chain(fallback).collect());
            }
            results
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move { holds.iter().map(|hold| LocalBackend::release(self, hold)).collect() })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move { LocalBackend::mint(self, hold) })
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        let holds = hold.state::<Holds>()?;
        let fallback = || self.fallback.verify(holds.fallback.as_ref()?);
        self.main.verify(&holds.main).or_else(fallback)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        if let Some(holds) = hold.state::<Holds>() {
            self.main.observe_hold(&holds.main);
            if let Some(hold) = &holds.fallback {
                self.fallback.observe_hold(hold);
            }
        }
    }
}

impl Inspect for FallbackBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let (target, is_in_both) = self.target_in_both(target);
            let mut inspection = self.main.inspect(&target).await?;
            if is_in_both && self.uses_fallback()? {
                merge_inspection(&mut inspection, self.fallback.inspect(&target).await?);
            }
            Ok(inspection)
        })
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { Ok(self.main.may_be_held(target).await? || self.fallback.may_be_held(target).await?) })
    }

    fn shows_all_kinds(&self) -> bool {
        self.main.shows_all_kinds()
    }
}

impl List for FallbackBackend {
    fn list(&self, filter: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(async move {
            let mut list = self.main.list(filter, None).await?.items;
            if self.uses_fallback()? {
                let file = |lock: &Inspection| Path::new(&lock.physical).file_name().map(ToOwned::to_owned);
                let known: HashMap<_, usize> = list.iter().map(file).zip(0..).collect();
                for other in self.fallback.list(filter, None).await?.items {
                    match known.get(&file(&other)) {
                        Some(index) => merge_inspection(&mut list[*index], other),
                        None => list.push(other),
                    }
                }
            }
            Ok(list)
        }))
    }
}

impl ForceRelease for FallbackBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move { self.force_release_both(target, only) })
    }

    fn support(&self) -> Support {
        ForceRelease::support(&self.main)
    }

    fn breaks_readers_together(&self) -> bool {
        self.main.breaks_readers_together()
    }
}

impl Prune for FallbackBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(async move {
            let mut leftovers = self.main.prune(older_than, is_dry_run, None).await?.items;
            if self.uses_fallback()? {
                leftovers.extend(self.fallback.prune(older_than, is_dry_run, None).await?.items);
            }
            Ok(leftovers)
        }))
    }
}

impl Diagnose for FallbackBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async {
            let mut findings = self.main.diagnose().await?;
            if let Err(error) = self.fallback.check_exists() {
                let message = format!("jobs that can't see the main lock directory will fail: {error}");
                findings.push(Finding::warning("fallback", message));
            }
            if self.uses_fallback()? {
                self.fallback.check_locking()?;
                findings.extend(doctor::diagnose_location(&self.fallback.shared));
            }
            Ok(findings)
        })
    }
}

impl Describe for FallbackBackend {
    fn identity(&self, _: &str) -> Result<pilotman_core::backend::Identity> {
        let mut identity = pilotman_core::backend::Identity::default();
        identity.directories = vec![self.main.options().directory.clone(), self.fallback.options().directory.clone()];
        Ok(identity)
    }
}

impl LeaveFree for FallbackBackend {
    fn is_left_free(&self, spec: &Spec) -> bool {
        let specs = spec.prepared::<Specs>();
        // Don't short-circuit: each call has a side effect. It can schedule a free turn (a pause for programs that
        // poll) in its directory, starting at the next release.
        let fallback = specs.fallback.as_ref().is_some_and(|spec| self.fallback.is_left_free(spec));
        self.main.is_left_free(&specs.main) | fallback
    }
}

impl Handles for FallbackBackend {
    #[cfg(unix)]
    fn descriptor(&self, hold: &Holding) -> Option<Arc<std::os::fd::OwnedFd>> {
        let holds = hold.state::<Holds>()?;
        if let Some(other) = holds.fallback.as_ref().and_then(|hold| self.fallback.descriptor(hold)) {
            // Only one descriptor can be returned. Clear close-on-exec on the other, so that all future children
            // inherit it.
            rustix::io::fcntl_setfd(&other, rustix::io::FdFlags::empty()).ok()?;
        }
        self.main.descriptor(&holds.main)
    }
}

impl LocalBackend for FallbackBackend {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        self.attempt_both(attempt, attempt.waits)
    }

    fn begin_wait(&self, attempt: &Attempt) -> Result<Outcome> {
        self.attempt_both(attempt, true)
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        match hold.state::<Holds>() {
            Some(holds) => self.release_both(holds),
            None => Ok(Released::Gone(LossReason::Gone)),
        }
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        let mint = |backend: &FileBackend, hold: &Holding| LocalBackend::mint(backend, hold).map(Some);
        let token = hold.state::<Holds>().map_or(Ok(None), |holds| self.common_token(holds, mint))?;
        token.ok_or_else(|| Error::lost(LossReason::Gone))
    }
}

impl RecordStore for FallbackBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async move {
            let (mutex, _) = self.target_in_both(&mutex_of(key));
            let main = self.main.read_record(key, &mutex)?;
            if !self.uses_fallback()? {
                return Ok(main);
            }
            // Processes that can't see the main directory write only to the fallback.
            let fallback = self.fallback.read_record(key, &mutex)?;
            Ok(main.into_iter().chain(fallback).max_by_key(|record| record.version))
        })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async {
            let main = self.main.jobs()?;
            let mut others = if self.uses_fallback()? { self.fallback.jobs()? } else { Vec::new() };
            others.retain(|job| !main.contains(job));
            Ok([main, others].concat())
        })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let (mutex, _) = self.target_in_both(&mutex_of(key));
            let is_latest = !self.uses_fallback()? || self.fallback.write_record(key, &mutex, record)?;
            Ok(is_latest && self.main.write_record(key, &mutex, record)?)
        })
    }
}

impl FallbackBackend {
    /// Returns whether the fallback exists, is safe, and is not the main directory under another path.
    fn uses_fallback(&self) -> Result<bool> {
        let id = |backend: &FileBackend| sys::id_of_directory(&backend.options().directory);
        // Ignore an unsafe fallback, such as one that another user created. Processes that use it as their only
        // directory report the error.
        Ok(skip_unusable(self.fallback.check_exists())? && id(&self.main) != id(&self.fallback))
    }

    fn fallback_spec<'a>(&self, specs: &'a Specs) -> Result<Option<&'a Arc<Spec>>> {
        Ok(if self.uses_fallback()? { specs.fallback.as_ref() } else { None })
    }

    /// Makes one attempt in each directory. Keeps both holds or none.
    fn attempt_both(&self, attempt: &Attempt, caller_will_wait: bool) -> Result<Outcome> {
        let specs = specs(attempt);
        let holding = |spec, grant: Grant| Holding { attempt: sub_attempt(attempt, spec), state: grant.state };
        // Start with the fallback directory, in which all processes compete, so that a failure rarely needs an undo.
        let fallback = match self.fallback_spec(specs)? {
            Some(spec) => match self.fallback.try_lock(&sub_attempt(attempt, spec), caller_will_wait)? {
                Outcome::Granted(grant) => Some(holding(spec, grant)),
                contended => return Ok(contended),
            },
            None => None,
        };
        let holds = match self.main.try_lock(&sub_attempt(attempt, &specs.main), caller_will_wait) {
            Ok(Outcome::Granted(grant)) => Holds { main: holding(&specs.main, grant), fallback },
            other => {
                if let Some(hold) = fallback {
                    self.fallback.undo(&hold)?;
                }
                return other;
            }
        };
        // Confirm only when both files are locked: it causes file events, with which a waiter would keep waking itself.
        match self.common_token(&holds, FileBackend::confirm) {
            Ok(token) => Ok(Outcome::Granted(Grant { token, state: Some(Box::new(holds)), ..Grant::default() })),
            Err(error) => self.release_both(&holds).and(Err(error)),
        }
    }

    /// Calls `issue` for the hold in each directory, and returns a token that both counters have reached.
    fn common_token(
        &self,
        holds: &Holds,
        issue: impl Fn(&FileBackend, &Holding) -> Result<Option<u64>>,
    ) -> Result<Option<u64>> {
        let Some(hold) = &holds.fallback else { return issue(&self.main, &holds.main) };
        let Some(lowest) = issue(&self.fallback, hold)? else { return issue(&self.main, &holds.main) };
        self.main.raise_token(&holds.main.attempt.spec, lowest - 1)?;
        let token = issue(&self.main, &holds.main)?;
        if let Some(token) = token.filter(|token| *token > lowest) {
            self.fallback.raise_token(&hold.attempt.spec, token)?;
            self.fallback.record_token(hold, token);
        }
        Ok(token)
    }

    /// Ends the holds in `shown`, or all holds if it is `None`.
    fn force_release_both(&self, target: &Target, shown: Option<&[Holder]>) -> Result<Vec<Holder>> {
        let (target, is_in_both) = &self.target_in_both(target);
        if !is_in_both || !self.uses_fallback()? {
            return inspect::force_release(&self.main.shared, target, shown);
        }
        // Read the fallback directory's holders first. A holder that loses its hold in the main directory may release
        // the other one at once, and the next holder must be spared.
        let known = inspect::inspect(&self.fallback.shared, target)?.holders;
        // A reader that wasn't shown keeps its directory's file in place, and with it the holds of the other readers.
        if let Some(shown) = shown.filter(|_| !matches!(target.primitive, Primitive::Mutex | Primitive::Permit(_))) {
            let in_main = inspect::inspect(&self.main.shared, target)?.holders;
            let mut readers = in_main.iter().chain(&known).filter(|holder| holder.primitive == Some("read"));
            if !readers.all(|reader| shown.iter().any(|shown| is_same_hold(shown, reader))) {
                return Ok(Vec::new());
            }
        }
        let mut broken = inspect::force_release(&self.main.shared, target, shown)?;
        let known = match shown {
            Some(shown) => select_shown(known, shown, &broken),
            None => known,
        };
        // Readers share one file, so sparing a new reader would spare the old ones too.
        let ends_all_readers = shown.is_none()
            && matches!(target.primitive, Primitive::Read | Primitive::Write)
            && known.iter().any(|holder| holder.primitive == Some("read"));
        let others = inspect::force_release(&self.fallback.shared, target, (!ends_all_readers).then_some(&known))
            .map_err(|error| if broken.is_empty() { error } else { error.with_effect(Effect::Unknown) })?;
        add_holders(&mut broken, others);
        Ok(broken)
    }

    /// Returns the target to pass to each backend, and whether the lock has a file in each directory. A physical path
    /// inside either directory refers to the same file name in both.
    fn target_in_both(&self, target: &Target) -> (Target, bool) {
        let name = target.name.as_str();
        if !Path::new(name).has_root() {
            return (target.clone(), true);
        }
        if !target.name.is_physical() {
            // With `names=exact`, an absolute path names the same file for both directories, so it is locked only once.
            return (target.clone(), self.main.options().names != NameRule::Exact);
        }
        let file = [&self.main, &self.fallback].into_iter().find_map(|backend| {
            let directory = &backend.options().directory;
            let real = sys::canonicalize(directory).unwrap_or_else(|_| directory.clone());
            let file =
                [directory, &real].into_iter().find_map(|directory| Path::new(name).strip_prefix(directory).ok())?;
            Name::physical(file.to_str()?).ok()
        });
        match file {
            Some(name) => (Target { name, primitive: target.primitive }, true),
            None => (target.clone(), false),
        }
    }

    fn release_both(&self, holds: &Holds) -> Result<Released> {
        let main = LocalBackend::release(&self.main, &holds.main);
        let Some(hold) = &holds.fallback else { return main };
        // Release in the fallback directory even if the release in the main one failed.
        let fallback = LocalBackend::release(&self.fallback, hold);
        match (main?, fallback?) {
            (Released::Free { others_wait }, Released::Free { others_wait: others }) => {
                Ok(Released::Free { others_wait: others_wait || others })
            }
            (gone @ Released::Gone(_), _) | (_, gone) => Ok(gone),
        }
    }
}

/// Returns those of the fallback directory's `holders` that were shown, or were `broken` in the main directory.
fn select_shown(mut holders: Vec<Holder>, shown: &[Holder], broken: &[Holder]) -> Vec<Holder> {
    let mut selected = Vec::new();
    for holder in broken {
        // A hold has a slightly different timestamp in each directory, and its process may hold other permits. So
        // select the most similar hold of that process.
        let distance = |other: &Holder| {
            let gap = holder.since.zip(other.since).map(|(one, other)| one.max(other).duration_since(one.min(other)));
            (holder.token != other.token, gap.and_then(Result::ok))
        };
        let is_candidate = |other: &Holder| holder.primitive == other.primitive && is_same_taker(holder, other);
        let candidates = holders.iter().enumerate().filter(|(_, other)| is_candidate(other));
        if let Some((index, _)) = candidates.min_by_key(|(_, other)| distance(other)) {
            selected.push(holders.swap_remove(index));
        }
    }
    selected.extend(shown.iter().filter(|shown| holders.iter().any(|other| is_same_hold(shown, other))).cloned());
    selected
}

/// Adds the state of the same lock in another directory.
fn merge_inspection(inspection: &mut Inspection, other: Inspection) {
    inspection.name = inspection.name.take().or(other.name);
    inspection.token = inspection.token.max(other.token);
    add_holders(&mut inspection.holders, other.holders);
}

/// Merges holder lists. A holder that appears in both directories is listed once.
fn add_holders(holders: &mut Vec<Holder>, others: Vec<Holder>) {
    let mut known = holders.clone();
    for holder in others {
        match known.iter().position(|known| known.primitive == holder.primitive && is_same_taker(known, &holder)) {
            Some(index) => drop(known.swap_remove(index)),
            None => holders.push(holder),
        }
    }
}

/// Completes when either watch does.
struct Either(Box<dyn Watch>, Box<dyn Watch>);

impl Watch for Either {
    fn changed(&mut self) -> BoxFuture<'_, ()> {
        let mut main = self.0.changed();
        let mut fallback = self.1.changed();
        Box::pin(std::future::poll_fn(move |cx| {
            // Poll both, so that each stores the waker.
            match (main.as_mut().poll(cx), fallback.as_mut().poll(cx)) {
                (Poll::Pending, Poll::Pending) => Poll::Pending,
                _ => Poll::Ready(()),
            }
        }))
    }
}

#[cfg(test)]
mod tests;
