//! Finds and removes the old records of free mutexes. Most expire by themselves, but that of a killed leader doesn't.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use pilotman_core::backend::{Leftover, ListedJob, RecordKey, RecordKind};
use pilotman_core::unstable::is_job_record_needed;
use pilotman_core::{Name, Primitive, Result, Target};
use redis::Value;

use crate::common::scan::scan;
use crate::failure::unexpected_reply;
use crate::keys::{Keys, escape_glob, untagged};
use crate::node::Node;
use crate::scripts::Script;

static PRUNE: LazyLock<Script> =
    LazyLock::new(|| Script::new("record_prune", &[include_str!("../scripts/record_prune.lua")]));

/// The number of records that are pruned at once.
pub(crate) const BATCH_SIZE: usize = 100;

/// A stored record, by the name of its mutex and its kind. The nodes of a quorum may give one name different keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoredRecord {
    name: String,
    is_physical: bool,
    kind: &'static str,
}

/// What a node says about a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Missing,
    /// The record is recent or needed, or its mutex is held or awaited.
    InUse,
    Old(Duration),
}

impl StoredRecord {
    fn mutex(&self) -> Result<Name> {
        if self.is_physical { Name::physical(self.name.as_str()) } else { Name::new(self.name.as_str()) }
    }

    /// Returns the record's key, and the keys of its mutex.
    fn keys(&self, node: &Node, is_quorum: bool) -> Result<(String, Keys)> {
        let format = &node.spec.key_format;
        let is_clustered = node.spec.is_clustered();
        let target = Target { name: self.mutex()?, primitive: Primitive::Mutex };
        let record = Keys::for_target(format, is_clustered, false, &target)?.record(format, self.kind);
        Ok((record, Keys::for_target(format, is_clustered, is_quorum, &target)?))
    }

    /// Checks the record on one node and, unless this is a dry run, removes it if it is old and not needed.
    pub(crate) async fn prune(
        self,
        node: Arc<Node>,
        is_quorum: bool,
        older_than: Duration,
        is_dry_run: bool,
    ) -> Result<State> {
        let state = self.prune_by_age(&node, is_quorum, older_than, true).await?;
        let State::Old(age) = state else { return Ok(state) };
        if self.kind == RecordKind::Job.as_str() {
            let record = super::records::read(&node, &RecordKey { name: self.mutex()?, kind: RecordKind::Job }).await?;
            if record.is_some_and(|record| is_job_record_needed(&record.value, age)) {
                return Ok(State::InUse);
            }
        }
        // A run that has started since the first check leaves a younger record.
        if is_dry_run { Ok(state) } else { self.prune_by_age(&node, is_quorum, age, false).await }
    }

    /// Checks and removes the record in one step.
    async fn prune_by_age(
        &self,
        node: &Arc<Node>,
        is_quorum: bool,
        older_than: Duration,
        is_dry_run: bool,
    ) -> Result<State> {
        let (record, keys) = self.keys(node, is_quorum)?;
        let least_age = older_than.as_micros().to_string();
        let removes = if is_dry_run { "0" } else { "1" };
        let answer = node.run(&PRUNE, keys.slot, &[&record, &keys.lock, &keys.queue], &[&least_age, removes]).await?;
        match answer.value {
            Value::Int(-1) => Ok(State::Missing),
            Value::Int(age) => {
                Ok(u64::try_from(age).map_or(State::InUse, |age| State::Old(Duration::from_micros(age))))
            }
            other => Err(unexpected_reply("a record", &other)),
        }
    }

    pub(crate) fn leftover(&self, node: &Node, age: Duration) -> Result<Leftover> {
        Ok(Leftover::new((!self.is_physical).then(|| self.name.clone()), self.keys(node, false)?.0, age))
    }
}

/// Returns the records that a node stores.
pub(crate) async fn records(node: &Arc<Node>) -> Result<BTreeSet<StoredRecord>> {
    let start = format!("{}record:", node.spec.key_format.internal_prefix());
    let parse = |key: &String| {
        let (kind, tagged) = key.strip_prefix(&start)?.split_once(':')?;
        let kind =
            [RecordKind::Job.as_str(), RecordKind::Election.as_str()].into_iter().find(|known| *known == kind)?;
        let mut records = untagged(tagged).map(|mutex| match node.spec.key_format.name_of(mutex) {
            Some(name) => StoredRecord { name, is_physical: false, kind },
            None => StoredRecord { name: mutex.to_owned(), is_physical: true, kind },
        });
        records.find(|record| record.keys(node, false).is_ok_and(|(record, _)| record == *key))
    };
    let pattern = format!("{}*", escape_glob(&start));
    let mut found = BTreeSet::new();
    let mut cursor = Some(b"0".to_vec());
    while let Some(at) = cursor {
        let (keys, next) = scan(node, &pattern, &at).await?;
        found.extend(keys.iter().filter_map(parse));
        cursor = next;
    }
    Ok(found)
}

pub(crate) fn jobs(records: BTreeSet<StoredRecord>) -> Result<Vec<ListedJob>> {
    let jobs = records.into_iter().filter(|record| record.kind == RecordKind::Job.as_str());
    jobs.map(|job| ListedJob::named((!job.is_physical).then(|| job.name.clone()), &job.name)).collect()
}
