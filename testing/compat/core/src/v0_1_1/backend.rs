//! What 0.1.1 added to `pilotman_core::backend`.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{implements, local_future};
use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, DirectBackend, Environment, Events, FreeTurns, Holder, Holding, Inspection,
    LocalBackend, NewRecord, Outcome, Prepared, Record, RecordKey, RecordKind, RecordStore, RecordVersion, Released,
    Spec,
};
use pilotman_core::clock::Clock;
use pilotman_core::{Capabilities, LockOptions, Name, Result, Target};

pub fn acquire_outcome_alias(value: pilotman_core::backend::AcquireOutcome) -> Outcome {
    value
}

#[derive(Clone, Debug)]
pub struct ForwardBackend<Inner>(pub Inner);

impl<Inner: Backend> Backend for ForwardBackend<Inner> {
    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        <Inner as Backend>::abandon(&self.0, attempts)
    }

    fn capabilities(&self) -> Capabilities {
        <Inner as Backend>::capabilities(&self.0)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        <Inner as Backend>::check(&self.0)
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        <Inner as Backend>::direct(&self.0)
    }

    fn force_release_of<'a>(&'a self, target: &'a Target, holders: &'a [Holder]) -> BoxFuture<'a, Result<Vec<Holder>>> {
        <Inner as Backend>::force_release_of(&self.0, target, holders)
    }

    fn is_left_free(&self, spec: &Spec) -> bool {
        <Inner as Backend>::is_left_free(&self.0, spec)
    }

    fn kind(&self) -> &'static str {
        <Inner as Backend>::kind(&self.0)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        <Inner as Backend>::physical_name(&self.0, target)
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        <Inner as Backend>::prepare(&self.0, target, options)
    }

    fn records(&self) -> Option<&dyn RecordStore> {
        <Inner as Backend>::records(&self.0)
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        <Inner as Backend>::release(&self.0, holds)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        <Inner as Backend>::try_acquire(&self.0, attempt)
    }
}

pub fn backend_hold_alias(value: pilotman_core::backend::BackendHold) -> Holding {
    value
}

#[derive(Clone, Debug)]
pub struct ForwardDirectBackend<Inner>(pub Inner);

impl<Inner: DirectBackend> DirectBackend for ForwardDirectBackend<Inner> {
    fn begin_wait<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        <Inner as DirectBackend>::begin_wait(&self.0, attempt)
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        <Inner as DirectBackend>::release(&self.0, hold)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        <Inner as DirectBackend>::try_acquire(&self.0, attempt)
    }
}

const _: Option<&dyn DirectBackend> = None;

pub fn environment() {
    let _: fn(&Environment, &str, usize) -> String = Environment::labelled;
    let _: fn(&Environment) -> &str = Environment::labels;
    let _: fn(&Environment) -> String = Environment::process;
}

pub fn events() {
    let _: fn(&Events, AttemptId) = Events::contended;
    let _: fn(&Events) = Events::reconnected;
}

pub fn free_turns() {
    implements!(FreeTurns: Clone + Copy + Debug + Eq + PartialEq);
    const _: u32 = FreeTurns::LARGEST_SHARE;
    const _: Duration = FreeTurns::LENGTH;
    let _: fn(FreeTurns) -> Duration = FreeTurns::period;
    let _: fn(u32) -> Result<Option<FreeTurns>> = FreeTurns::with_share;
}

pub fn holder() {
    let _: fn(&Holder) -> &bool = |value| &value.is_waiting;
    let _: fn(&Holder) -> &Option<String> = |value| &value.acquired_by;
    let _: fn(Holder) -> Holder = Holder::into_waiting_writer;
    let _: fn(&Holder, &[Holder]) -> bool = Holder::is_among;
}

#[derive(Clone, Debug)]
pub struct ForwardLocalBackend<Inner>(pub Inner);

impl<Inner: LocalBackend> LocalBackend for ForwardLocalBackend<Inner> {
    fn begin_wait(&self, attempt: &Attempt) -> Result<Outcome> {
        <Inner as LocalBackend>::begin_wait(&self.0, attempt)
    }

    fn confirm_contention(&self) -> Result<()> {
        <Inner as LocalBackend>::confirm_contention(&self.0)
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        <Inner as LocalBackend>::mint(&self.0, hold)
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        <Inner as LocalBackend>::release(&self.0, hold)
    }

    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        <Inner as LocalBackend>::try_acquire(&self.0, attempt)
    }
}

pub fn lock_info_alias(value: pilotman_core::backend::LockInfo) -> Inspection {
    value
}

pub fn new_record() {
    implements!(NewRecord: Clone + Debug);
    let _ = |version: RecordVersion, value: String, keep: Option<Duration>| NewRecord { version, value, keep };
    const _: usize = NewRecord::MAX_BYTES;
}

const _: Duration = pilotman_core::backend::OPERATION_LIMIT;

pub fn record() {
    implements!(Record: Clone + Debug + Eq + PartialEq);
    let _ = |version: RecordVersion, value: String, age: Duration| Record { version, value, age };
}

pub fn record_key() {
    implements!(RecordKey: Clone + Debug + Eq + Hash + PartialEq);
    let _ = |name: Name, kind: RecordKind| RecordKey { name, kind };
}

pub fn record_kind() {
    implements!(RecordKind: Clone + Copy + Debug + Eq + Hash + PartialEq);
    let _ = |value: RecordKind| match value {
        RecordKind::Election => {}
        RecordKind::Job => {}
        _ => {}
    };
    let _: fn(RecordKind) -> &'static str = RecordKind::as_str;
}

pub const fn record_kind_as_str(this: RecordKind) -> &'static str {
    RecordKind::as_str(this)
}

#[derive(Clone, Debug)]
pub struct ForwardRecordStore<Inner>(pub Inner);

impl<Inner: RecordStore> RecordStore for ForwardRecordStore<Inner> {
    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        <Inner as RecordStore>::changed(&self.0, key, seen)
    }

    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        <Inner as RecordStore>::read(&self.0, key)
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        <Inner as RecordStore>::write(&self.0, key, record)
    }
}

const _: Option<&dyn RecordStore> = None;

pub fn record_version() {
    implements!(RecordVersion: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd);
    let _ = |token: u64, revision: u32| RecordVersion { token, revision };
}

pub fn release_reply_alias(value: pilotman_core::backend::ReleaseReply) -> Released {
    value
}

const _: Duration = pilotman_core::backend::SHORT_OUTAGE;

pub fn drift() {
    let _: fn(Duration) -> Duration = pilotman_core::backend::drift;
}

pub fn next_pause() {
    let _: fn(u64, Duration, Duration, Duration) -> Duration = pilotman_core::backend::next_pause;
}

pub fn operation_limit() {
    let _: fn(Option<Duration>) -> Duration = pilotman_core::backend::operation_limit;
}

pub fn parent_namespace_uid() {
    let _: fn(u32) -> u32 = pilotman_core::backend::parent_namespace_uid;
}

pub fn printable() {
    let _: fn(&str, usize) -> String = pilotman_core::backend::printable;
}

pub fn within<F: Future>(clock: &Arc<dyn Clock>, limit: Duration, work: F) {
    local_future::<Option<F::Output>>(pilotman_core::backend::within::<F>(clock, limit, work));
}
