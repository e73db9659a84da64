//! All nodes of a quorum, and the state that its locks share.
//!
//! Each node stores a *membership record* that says which set of nodes it belongs to, and whether it is quarantined. A
//! node is *admitted* once it has passed the checks in [`Quorum::admit`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use pilotman_core::backend::{BackendError, Effect, Environment};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result, Vote, Votes, unstable};

use super::background::Background;
use super::hold::{HoldRegistry, NewHold};
use super::lock::{NodeSet, bit};
use super::member::Member;
use super::options::{Redlock, with_node_label};
use super::status::QuorumStatus;
use crate::common::timeout::{with_admin_timeout, within};
use crate::incident::IncidentKind;
use crate::node::{Live, Node, Notice, Use};
use crate::process;

mod clocks;
mod duplicates;
mod membership;

use membership::Action;

/// How long `close` waits for background work if a node is down.
const DOWN_NODE_TIMEOUT: Duration = Duration::from_millis(250);

/// The nodes of one backend.
pub(super) struct Quorum {
    pub(super) options: Redlock,
    pub(super) members: Vec<Arc<Member>>,
    /// The node set's id in the membership records.
    pub(super) set: String,
    environment: OnceLock<Environment>,
    pub(super) background: Background,
    pub(super) holds: HoldRegistry,
    new_holds: Mutex<Vec<NewHold>>,
    /// Whether a program that ignores our queues has been seen holding a lock.
    pub(super) has_foreign_holders: AtomicBool,
    /// The bitmask of the nodes known to be out of quarantine.
    voting: AtomicU64,
    /// The time at which those nodes became a majority.
    voting_since: AtomicU64,
    /// Lets one task at a time add nodes to the set.
    joining: tokio::sync::Mutex<()>,
    /// The longest lease in any membership record, in ms.
    recorded_lease: AtomicU64,
}

impl Quorum {
    pub(super) fn new(options: Redlock) -> Arc<Self> {
        let members = options.nodes.iter().map(|spec| {
            let mut spec = spec.clone();
            spec.shares_keys |= options.leave_free > 0;
            let node = Node::new(spec.clone(), super::scripts::all(spec.dotnet_rw));
            Arc::new(Member::new(spec.label(), node))
        });
        Arc::new(Self {
            members: members.collect(),
            set: options.node_set_id(),
            options,
            environment: OnceLock::new(),
            background: Background::default(),
            holds: HoldRegistry::default(),
            new_holds: Mutex::default(),
            has_foreign_holders: AtomicBool::new(false),
            voting: AtomicU64::new(0),
            voting_since: AtomicU64::new(Time::NEVER.as_nanos()),
            joining: tokio::sync::Mutex::default(),
            recorded_lease: AtomicU64::new(0),
        })
    }

    /// Returns the number of votes that a mutex needs.
    pub(super) fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }

    pub(super) fn start(self: &Arc<Self>, environment: Environment) {
        self.holds.report_to(environment.events.clone());
        let process = process::name(&environment, self.options.has_existing_connections());
        for (index, member) in self.members.iter().enumerate() {
            let holds = self.holds.clone();
            // A node that is a cluster is never quarantined, so it needs no witness of its resets.
            member.node.start(
                environment.clone(),
                process.clone(),
                |_| None,
                move |id| holds.on_force_release(index, id),
            );
            let quorum = Arc::downgrade(self);
            member.node.set_notice_callback(move |notice| {
                if let Some(quorum) = quorum.upgrade() {
                    quorum.on_notice(index, notice);
                }
            });
        }
        // A backend belongs to the first engine that starts it.
        let _ = self.environment.set(environment);
    }

    /// Returns the name of this process on all nodes.
    pub(super) fn process(&self) -> &str {
        self.members.first().map_or("", |member| member.node.process())
    }

    pub(super) fn environment(&self) -> Result<&Environment> {
        self.environment
            .get()
            .ok_or_else(|| Error::new(ErrorKind::Internal, "a backend was used before its engine had started it"))
    }

    /// Returns the new holds that may still have to be copied to further nodes; see `follow_up.rs`.
    pub(super) fn new_holds(&self) -> MutexGuard<'_, Vec<NewHold>> {
        unstable::lock(&self.new_holds)
    }

    pub(super) fn now(&self) -> Time {
        self.environment.get().map_or(Time::ZERO, |environment| environment.clock.now())
    }

    pub(super) fn random(&self) -> u64 {
        self.environment.get().map_or(0, |environment| environment.random.next())
    }

    pub(super) fn clock(&self) -> Result<Arc<dyn Clock>> {
        Ok(self.environment()?.clock.clone())
    }

    pub(super) async fn pause(&self, time: Duration) {
        if let Ok(clock) = self.clock() {
            Sleep::new(clock, time).await;
        }
    }

    /// Records that a node is not quarantined.
    pub(super) fn set_voting(&self, index: usize) {
        if self.voting.load(Ordering::Relaxed) & (1 << index) != 0 {
            return;
        }
        let voting = self.voting.fetch_or(1 << index, Ordering::AcqRel) | 1 << index;
        if voting.count_ones() as usize >= self.majority() {
            self.voting_since.fetch_min(self.now().as_nanos(), Ordering::AcqRel);
        }
    }

    /// Returns the time at which a majority was first known to be out of quarantine. Earlier votes don't count: a node
    /// may have voted and then lost its data, and another client, finding all nodes unused, could then lift their
    /// quarantine while we still rely on that vote.
    pub(super) fn votes_count_from(&self) -> Time {
        if self.options.quarantine { Time::from_nanos(self.voting_since.load(Ordering::Acquire)) } else { Time::ZERO }
    }

    pub(super) fn status(&self) -> QuorumStatus {
        let now = self.now();
        QuorumStatus { needed: self.majority(), nodes: self.members.iter().map(|member| member.status(now)).collect() }
    }

    fn report_status(&self) {
        let status = self.status();
        logs::debug!(lock.backend = "redlock", %status, "the nodes have changed");
        if let Some(observer) = &self.options.observer {
            logs::shield(|| (observer.0)(&status));
        }
    }

    /// Handles a new connection or an incident.
    fn on_notice(self: &Arc<Self>, index: usize, notice: Notice) {
        use IncidentKind::{ClockStepped, Disconnected, Flushed, Promoted, Restarted};
        let member = &self.members[index];
        if matches!(notice, Notice::Incident(Restarted | Flushed))
            && self.options.quarantine
            && self.environment().is_ok_and(|environment| !environment.events.holds(1).is_empty())
        {
            self.record_quarantine(index, Action::Witness);
        }
        match notice {
            Notice::Connected => {
                member.set_connect_error(self.now(), None);
                member.set_error(None);
                member.set_disconnected_at(None);
            }
            // The node no longer answers, and the others decide.
            Notice::CutOff => {}
            Notice::Incident(Disconnected) => member.set_disconnected_at(Some(self.now())),
            // An existing connection doesn't reveal when it ended, so the quarantine may be long over. The node grants
            // nothing until its membership record has the new run id, and that record has the right quarantine.
            Notice::Incident(Restarted) if member.node.spec.is_existing() => {}
            Notice::Incident(incident) => {
                if matches!(incident, ClockStepped { .. }) {
                    member.forget_clock();
                }
                // An idle client notices a restart late, perhaps after the quarantine has ended. So the quarantine is
                // measured from the time at which the connection ended. If the restart came later than that, the
                // membership record extends the quarantine.
                let now = self.now();
                let since = member.disconnected_at().filter(|_| matches!(incident, Restarted)).unwrap_or(now);
                let end = since.after(self.options.longest_lease);
                if self.options.quarantine && end > now {
                    member.quarantine_until(end);
                    logs::warn!(
                        lock.backend = "redlock",
                        server = member.label,
                        incident = incident.as_str(),
                        "the node is quarantined for {:.0?}",
                        end.since(now)
                    );
                    // Other clients detect restarts and flushes themselves, but learn of a promotion or a clock step
                    // only from the membership record.
                    if matches!(incident, Promoted | ClockStepped { .. }) {
                        self.record_quarantine(index, Action::Reset);
                    }
                }
            }
        }
        self.report_status();
    }

    fn record_quarantine(self: &Arc<Self>, index: usize, action: Action<'static>) {
        let quorum = self.clone();
        self.background.run(async move {
            if let Err(error) = quorum.update_record(index, action).await {
                logs::debug!(%error, "can't record a quarantine on its node");
            }
        });
    }

    /// Sets or clears a node's error, and reports the status if it changed.
    pub(super) fn set_error(&self, index: usize, error: Option<&Error>) {
        if self.members[index].set_error(error.cloned()) {
            self.report_status();
        }
    }

    /// Returns the connection to a node. After a failure, returns the same error until the next retry is due.
    pub(super) async fn connect(&self, index: usize) -> Result<Arc<Live>> {
        let member = &self.members[index];
        if !member.node.is_connected()
            && let Some(error) = member.recent_connect_error(self.now())
        {
            return Err(error);
        }
        let connected = member.node.live().await;
        member.set_connect_error(self.now(), connected.as_ref().err());
        connected
    }

    /// Connects a node, and runs the checks that it must pass before it votes on new locks.
    pub(super) async fn admit(self: &Arc<Self>, index: usize) -> Result<()> {
        let member = &self.members[index];
        let live = self.connect(index).await?;
        if !member.is_admitted(&live) {
            let quorum = self.clone();
            let live = live.clone();
            // Run this in the background: a caller that stopped polling would keep `member.admitting` locked.
            self.background.run_and_wait(async move { quorum.admit_connection(index, &live).await }).await?;
        }
        if !member.is_clock_checked(self.now()) && self.deviation(index).is_some() {
            self.check_clock(index).await?;
        }
        self.ensure_distinct(index, &live).await
    }

    async fn admit_connection(self: &Arc<Self>, index: usize, live: &Live) -> Result<()> {
        let member = &self.members[index];
        let _guard = member.admitting.lock().await;
        if member.is_admitted(live) {
            return Ok(());
        }
        if let Some(refusal) = member.recent_admission_error(self.now()) {
            return Err(refusal);
        }
        let checks = async {
            self.ensure_distinct(index, live).await?;
            self.join(index).await
        };
        checks.await.inspect_err(|error| {
            if error.kind() == ErrorKind::Misconfigured {
                member.set_admission_error(self.now(), error);
            }
        })?;
        member.set_admitted(live);
        Ok(())
    }

    /// Fails if a node's votes can't be relied on. Inspections and releases need no such check.
    pub(super) async fn ensure_may_vote(&self, index: usize) -> Result<()> {
        let node = &self.members[index].node;
        node.ensure_safe_from_eviction(Use::Locks).await?;
        if self.options.quarantine && self.members[index].lacks_run_id() {
            return Err(Error::misconfigured("a quorum can't detect a restart of this node without INFO")
                .with_advice("allow its Redis user +info"));
        }
        Ok(())
    }

    /// Updates the last-use time in a node's membership record, if an update is due.
    pub(super) fn record_use(self: &Arc<Self>, index: usize, now: Time) {
        if !self.members[index].claim_last_use_update(now) {
            return;
        }
        let quorum = self.clone();
        self.background.run(async move {
            if let Err(error) = quorum.update_record(index, Action::Check).await {
                logs::debug!(%error, "can't record the use of the set on a node");
            }
        });
    }

    /// Waits until a majority of the nodes is admitted, or too many have failed.
    pub(super) async fn ready(self: &Arc<Self>) -> Result<()> {
        let mut connecting: FuturesUnordered<_> =
            (0..self.members.len()).map(|index| async move { (index, self.admit(index).await) }).collect();
        let mut up = 0;
        let mut errors = Vec::new();
        while let Some((index, result)) = connecting.next().await {
            match result {
                Ok(()) => up += 1,
                Err(error) => {
                    self.set_error(index, Some(&error));
                    errors.push((index, error));
                }
            }
            if up >= self.majority() || errors.len() > self.members.len() - self.majority() {
                break;
            }
        }
        // Succeed even without a majority: the next request reports the missing nodes.
        Ok(())
    }

    /// Returns whether a majority is connected.
    pub(super) fn is_ready(&self) -> bool {
        let connected = self.members.iter().filter(|member| member.node.is_connected()).count();
        connected >= self.majority()
    }

    /// Returns whether a caller's task can send the requests itself.
    pub(super) fn allows_direct_requests(&self) -> bool {
        let now = self.now();
        self.members.iter().all(|member| member.node.runs_on_any_thread())
            && self.members.iter().filter(|member| member.is_ready(now)).count() >= self.majority()
    }

    /// Checks all nodes.
    pub(super) async fn check(self: &Arc<Self>) -> Result<()> {
        let joined = (0..self.members.len()).map(|index| async move {
            let joined = async {
                self.admit(index).await?;
                self.ensure_may_vote(index).await?;
                self.join(index).await
            };
            with_admin_timeout(&self.members[index].node, joined).await
        });
        let joined = join_all(joined).await;
        // Now that all clocks are known, compare them.
        let compared = joined.into_iter().enumerate().map(|(index, joined)| async move {
            joined?;
            with_admin_timeout(&self.members[index].node, self.admit(index)).await
        });
        let mut down = Vec::new();
        for (index, result) in join_all(compared).await.into_iter().enumerate() {
            self.set_error(index, result.as_ref().err());
            match result {
                Ok(()) => {}
                // Report a misconfigured node even if a majority works, because the problem won't fix itself.
                Err(error) if error.kind() == ErrorKind::Misconfigured => {
                    return Err(with_node_label(&self.members[index].label, &error));
                }
                Err(error) => down.push((index, error)),
            }
        }
        if self.members.len() - down.len() >= self.majority() {
            return Ok(());
        }
        let mut votes = vec![Vote::Open; self.members.len()];
        for (index, error) in down {
            votes[index] = Vote::Failed(error);
        }
        Err(no_quorum(self.votes(self.majority(), votes)))
    }

    /// Pairs each vote with the name of its node.
    pub(super) fn votes(&self, needed: usize, votes: impl IntoIterator<Item = Vote>) -> Votes {
        Votes::new(needed, self.members.iter().map(|member| member.label.clone()).zip(votes))
    }

    /// Returns the indices of these nodes.
    pub(super) fn indices(&self, nodes: NodeSet) -> impl Iterator<Item = usize> + use<> {
        (0..self.members.len()).filter(move |index| nodes & bit(*index) != 0)
    }

    /// Ends all connections.
    pub(super) async fn close(&self) {
        // A node that we never reached has nothing to release. Close it first, to end the tasks that are waiting to
        // connect to it.
        for member in self.members.iter().filter(|member| !member.was_ever_admitted() && !member.node.is_connected()) {
            member.node.close();
        }
        // Don't wait long for a node that is down. Its leases expire.
        let is_all_connected = self.members.iter().all(|member| member.node.is_connected());
        let timeout = if is_all_connected { self.members[0].node.operation_timeout() } else { DOWN_NODE_TIMEOUT };
        let idle = async {
            self.background.idle().await;
            Ok(())
        };
        if within(&self.members[0].node, timeout, idle).await.is_err() {
            logs::debug!("closed with unfinished requests");
        }
        for member in &self.members {
            member.node.close();
        }
    }

    /// Returns whether this release should skip the hand-off to give other programs a chance. Once another program has
    /// been seen holding a lock, one release in sixteen does so, unless `leave-free` is set.
    pub(super) fn should_skip_hand_off(&self) -> bool {
        let has_free_turns = self.options.leave_free > 0;
        !has_free_turns && self.has_foreign_holders.load(Ordering::Relaxed) && self.random().is_multiple_of(16)
    }
}

/// Returns the error for too few usable votes.
pub(super) fn no_quorum(votes: Votes) -> Error {
    use pilotman_core::Vote::{Failed, SetAside};
    let is_quarantined = votes.nodes.iter().any(|node| matches!(node.vote, SetAside));
    let rules_out_quorum = |condition: fn(&Error) -> bool| {
        let failed = votes.nodes.iter().filter(|node| matches!(&node.vote, Failed(error) if condition(error))).count();
        votes.nodes.len() - failed < votes.needed
    };
    let is_misconfigured = rules_out_quorum(|error| error.kind() == ErrorKind::Misconfigured);
    let kind = if is_misconfigured { ErrorKind::Misconfigured } else { ErrorKind::NoQuorum };
    // A misconfiguration can be retryable too: a rejected password may be in the middle of a rotation.
    let is_retryable = !rules_out_quorum(|error| !error.is_retryable());
    let advice = if is_quarantined {
        "start the missing nodes, or wait: a restarted or emptied node is quarantined for the longest lease"
    } else {
        "check the nodes that failed"
    };
    let error = Error::new(kind, "too few nodes can vote").with_advice(advice).retryable(is_retryable);
    error.with_votes(votes).with_effect(Effect::Unknown)
}
