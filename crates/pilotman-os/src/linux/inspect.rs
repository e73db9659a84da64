//! Lists holders and force-releases their holds.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, UNIX_EPOCH};

use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::clock::Sleep;
use pilotman_core::{Result, Target};

use super::dying::read_proc;
use super::entries::{is_stalled, key_of};
use super::latch::RETRY_TIMEOUT;
use super::layout::{HELD, NAME_BYTES, TableEntry, WRITE};
use super::lock_id::{DOMAINS, LockId, bucket, domain, key, physical_name, primitive_name};
use super::process::{Liveness, Process};
use super::shared::Shared;
use super::stalled_owner::{STALL_TIMEOUT, stalled_thread};
use super::watch::BUSY_RETRY_INTERVAL;

/// Returns the holders of a name, whatever their primitive.
pub(crate) async fn inspect(shared: &Shared, target: &Target) -> Result<Inspection> {
    let lock_id = LockId::new(shared.options.names, &shared.location, target)?;
    let mut inspection = Inspection::default();
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical = physical_name(&shared.location, domain(lock_id.kind), lock_id.key);
    inspection.waiters = Some(0);
    for process in shared.tables_with_holds()? {
        inspect_table(shared, &process, target, &lock_id, &mut inspection).await?;
    }
    Ok(inspection)
}

async fn inspect_table(
    shared: &Shared,
    process: &Process,
    target: &Target,
    lock_id: &LockId,
    inspection: &mut Inspection,
) -> Result<()> {
    let own_domain = [domain(lock_id.kind)];
    for domain_name in if target.name.is_physical() { &own_domain[..] } else { &DOMAINS } {
        let key = if target.name.is_physical() {
            lock_id.key
        } else {
            key(shared.options.names, domain_name, target.name.as_str())?
        };
        let snapshots = retry_while_stalled(shared, || Snapshot::all_in_bucket(process, bucket(key))).await?;
        let holders_before = inspection.holders.len();
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.key == key) {
            snapshot.add_to(process, inspection);
        }
        // A waiting writer keeps readers out even if nobody holds the lock.
        let mut writers = snapshots.iter().filter(|snapshot| snapshot.key == key && snapshot.keeps_readers_out);
        if inspection.holders.len() == holders_before
            && let Some(writer) = writers.find(|snapshot| !snapshot.is_dead(process))
        {
            inspection.holders.push(writer.holder(process).into_waiting_writer());
        }
    }
    Ok(())
}

/// Returns the locks that are held or waited for.
pub(crate) async fn list(shared: &Shared) -> Result<Vec<Inspection>> {
    let mut found = BTreeMap::new();
    for process in shared.tables_with_holds()? {
        list_table(shared, &process, &mut found).await?;
    }
    Ok(found.into_values().filter(|found| !found.holders.is_empty() || found.waiters != Some(0)).collect())
}

async fn list_table(shared: &Shared, process: &Process, found: &mut BTreeMap<String, Inspection>) -> Result<()> {
    for (index, bucket) in process.table.buckets.iter().enumerate() {
        if bucket.head.load(Ordering::SeqCst) == 0 {
            continue;
        }
        for snapshot in retry_while_stalled(shared, || Snapshot::all_in_bucket(process, index)).await? {
            let physical = physical_name(&shared.location, domain(snapshot.kind), snapshot.key);
            let inspection = found.entry(physical).or_insert_with_key(|physical| {
                let mut inspection = Inspection::default();
                inspection.name.clone_from(&snapshot.name);
                inspection.physical = physical.clone();
                inspection.waiters = Some(0);
                inspection
            });
            snapshot.add_to(process, inspection);
        }
    }
    Ok(())
}

/// Force-releases the holds of a target, and returns them. If `shown` is given, releases only the holds listed in it.
pub(crate) async fn force_release(shared: &Shared, target: &Target, shown: Option<&[Holder]>) -> Result<Vec<Holder>> {
    let lock_id = LockId::new(shared.options.names, &shared.location, target)?;
    let mut broken = Vec::new();
    for process in shared.tables_with_holds()? {
        broken.extend(break_holds(shared, &process, &lock_id, shown).await?);
    }
    Ok(broken)
}

async fn break_holds(
    shared: &Shared,
    process: &Process,
    lock_id: &LockId,
    shown: Option<&[Holder]>,
) -> Result<Vec<Holder>> {
    // Describe the holders first, because a holder may exit as soon as its hold is broken.
    let described = match shown {
        Some(shown) => shown.to_vec(),
        None => {
            let all = retry_while_stalled(shared, || Snapshot::all_in_bucket(process, lock_id.bucket())).await?;
            let holds = all.iter().filter(|snapshot| snapshot.key == lock_id.key && snapshot.state == HELD);
            holds.filter_map(|snapshot| snapshot.live_holder(process)).collect()
        }
    };
    // Tokens are unique, so a token identifies a hold.
    let description = |snapshot: &Snapshot| described.iter().find(|holder| holder.token == Some(snapshot.token));
    let mut broken = Vec::new();
    retry_while_stalled(shared, || {
        let mut latched = process.latch(&process.table.buckets[lock_id.bucket()], RETRY_TIMEOUT)?;
        latched.break_holds(lock_id.key, |entry| {
            let snapshot = Snapshot::from_entry(entry);
            let should_break = shown.is_none() || description(&snapshot).is_some();
            if should_break {
                broken.push(snapshot);
            }
            should_break
        })
    })
    .await?;
    Ok(broken.iter().filter_map(|hold| description(hold).cloned().or_else(|| hold.live_holder(process))).collect())
}

/// Repeats `work` while another process holds the *latch* (the internal lock on a hash bucket of the table), without
/// blocking this thread.
async fn retry_while_stalled<T>(shared: &Shared, mut work: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match work() {
            Err(error) if stalled_thread(&error).is_some() && start.elapsed() < STALL_TIMEOUT => {
                Sleep::new(shared.clock(), BUSY_RETRY_INTERVAL).await;
            }
            done => return done,
        }
    }
}

/// A copy of an entry. Looking up the entry's process in `/proc` takes time, so it is done with this copy, after the
/// latch is released.
struct Snapshot {
    key: [u64; 2],
    owner: u64,
    kind: u32,
    state: u32,
    token: u64,
    since: u64,
    keeps_readers_out: bool,
    name: Option<String>,
}

impl Snapshot {
    /// Copies all entries of a bucket.
    fn all_in_bucket(process: &Process, bucket: usize) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        process.latch(&process.table.buckets[bucket], RETRY_TIMEOUT)?.each(|_, entry| {
            all.push(Self::from_entry(entry));
            true
        })?;
        Ok(all)
    }

    fn from_entry(entry: &TableEntry) -> Self {
        Self {
            key: key_of(entry),
            owner: entry.owner.load(Ordering::Relaxed),
            kind: entry.kind.load(Ordering::Relaxed),
            state: entry.state.load(Ordering::Relaxed),
            token: entry.token.load(Ordering::Relaxed),
            since: entry.since.load(Ordering::Relaxed),
            keeps_readers_out: entry.kind.load(Ordering::Relaxed) == WRITE
                && entry.state.load(Ordering::Relaxed) != HELD
                && !is_stalled(entry),
            name: name_of(entry),
        }
    }

    fn is_dead(&self, process: &Process) -> bool {
        process.liveness(self.owner) == Liveness::Dead
    }

    fn live_holder(&self, process: &Process) -> Option<Holder> {
        (!self.is_dead(process)).then(|| self.holder(process))
    }

    fn add_to(&self, process: &Process, inspection: &mut Inspection) {
        if self.is_dead(process) {
            return;
        }
        if self.state != HELD {
            *inspection.waiters.get_or_insert(0) += 1;
            return;
        }
        let holder = self.holder(process);
        inspection.token = inspection.token.max(holder.token);
        inspection.holders.push(holder);
    }

    fn holder(&self, process: &Process) -> Holder {
        let mut holder = Holder::default();
        holder.primitive = Some(primitive_name(self.kind));
        holder.token = Some(self.token);
        holder.since = UNIX_EPOCH.checked_add(Duration::from_millis(self.since));
        holder.owner = match process.member_of(self.owner) {
            Some(member) => {
                let pid = member.pid.load(Ordering::Relaxed);
                let text = |command: Vec<u8>| String::from_utf8_lossy(&command).trim_end().to_owned();
                let command = read_proc(pid, "comm").map_or_else(|| "unknown".to_owned(), text);
                let user = member.user.load(Ordering::Relaxed);
                let labels = member.labels();
                holder.pid = Some(pid);
                holder.host = Some(pilotman_core::backend::host_name());
                let separator = if labels.is_empty() { "" } else { " " };
                format!("pid {pid} ({command}){separator}{labels}, user {user}")
            }
            None => "a process that has ended".to_owned(),
        };
        holder
    }
}

fn name_of(entry: &TableEntry) -> Option<String> {
    let length = (entry.length.load(Ordering::Relaxed) as usize).min(NAME_BYTES);
    let mut bytes: Vec<u8> = entry.name.iter().flat_map(|word| word.load(Ordering::Relaxed).to_le_bytes()).collect();
    bytes.truncate(length);
    String::from_utf8(bytes).ok().filter(|name| !name.is_empty())
}
