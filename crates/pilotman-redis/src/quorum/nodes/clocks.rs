//! Computes the median of the nodes' clocks, and detects clock steps (jumps).
//!
//! A clock's *deviation* is its offset from the median. Each node's membership record stores the deviation, so a change
//! in it reveals a step.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arrayvec::ArrayVec;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pilotman_core::Result;

use super::Quorum;
use super::membership::Action;
use crate::common::timeout::within;
use crate::quorum::lock::NodeSet;
use crate::quorum::member::Member;

impl Quorum {
    /// Returns how many clock readings are needed to identify a wrong clock.
    fn clocks_needed(&self) -> usize {
        self.members.iter().filter(|member| !member.node.spec.is_clustered()).count() / 2 + 1
    }

    /// Returns whether enough clocks have been read to identify a wrong one.
    pub(in crate::quorum) fn can_check_clocks(&self) -> bool {
        let now = self.now();
        self.members.iter().filter(|member| member.clock(now).is_some()).count() >= self.clocks_needed()
    }

    /// Returns the deviation of a node's clock and the margin of error, both in ms. Estimating the median needs a
    /// majority of the clocks if their deviations are on record, and all clocks otherwise.
    pub(in crate::quorum) fn deviation(&self, index: usize) -> Option<(i128, u128)> {
        let now = self.now();
        let known: Vec<_> =
            self.members.iter().filter_map(|member| Some((member.clock(now)?, member.recorded_deviation()))).collect();
        let (time, margin) = self.members[index].clock(now)?;
        let mut estimates: Vec<_> = known
            .iter()
            .filter_map(|((micros, error), recorded)| Some((micros - (*recorded)? * 1000, *error)))
            .collect();
        if estimates.is_empty() && known.len() == self.members.len() {
            estimates = known.iter().map(|(reading, _)| *reading).collect();
        }
        if known.len() < self.clocks_needed() || estimates.is_empty() {
            return None;
        }
        estimates.sort_unstable();
        let (median, error) = estimates[(estimates.len() - 1) / 2];
        Some(((time - median) / 1000, (error + margin).as_millis() + 1))
    }

    /// Compares a clock with its recorded deviation, unless another task has just done so.
    pub(super) async fn check_clock(self: &Arc<Self>, index: usize) -> Result<()> {
        let quorum = self.clone();
        // Run in a background task: a caller that stopped polling its future would otherwise keep the mutex locked.
        let check = async move {
            let member = &quorum.members[index];
            let before = member.record_reads();
            let _guard = member.checking.lock().await;
            // Require two reads by other tasks, because the first might have been sent before this call.
            if member.is_clock_checked(quorum.now()) || member.record_reads() > before + 1 {
                return Ok(());
            }
            quorum.update_record(index, Action::Check).await.map(drop)
        };
        self.background.run_and_wait(check).await
    }

    /// Ensures that a majority of the clocks were checked recently. Sends no requests while the nodes are in regular
    /// use.
    pub(in crate::quorum) async fn check_clocks(self: &Arc<Self>, limit: Duration) {
        // Two passes, because the first might only collect the readings that the median needs.
        for _ in 0..2 {
            let now = self.now();
            let stale = |member: &Member| member.node.is_connected() && !member.is_clock_checked(now);
            let fresh = self.members.iter().filter(|member| member.is_clock_checked(now)).count();
            if fresh >= self.majority() {
                return;
            }
            let stale: Vec<_> = (0..self.members.len()).filter(|index| stale(&self.members[*index])).collect();
            let still_needed = self.majority() - fresh;
            let mut checks: FuturesUnordered<_> = stale
                .into_iter()
                .map(|index| within(&self.members[index].node, limit, self.check_clock(index)))
                .collect();
            let mut checked = 0;
            while let Some(result) = checks.next().await {
                if result.is_ok() {
                    checked += 1;
                }
                if checked >= still_needed {
                    break;
                }
            }
        }
    }

    /// Returns the median of the nodes' clocks, in microseconds. All clients agree on it within the measurement error,
    /// whatever their own clocks show.
    pub(in crate::quorum) fn median_time(&self) -> u64 {
        let now = self.now();
        let mut clocks = ArrayVec::<_, { NodeSet::BITS as usize }>::new();
        clocks.extend(self.members.iter().filter_map(|member| Some(member.clock(now)?.0)));
        clocks.sort_unstable();
        let median = clocks.get(clocks.len().saturating_sub(1) / 2).copied();
        let local =
            || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_micros() as i128);
        u64::try_from(median.unwrap_or_else(local)).unwrap_or(0)
    }
}
