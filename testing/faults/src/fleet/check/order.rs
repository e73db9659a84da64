//! The runs of a job don't overlap, and no older tick runs after a newer one.

use super::{Excuse, Rule, Verdict};
use crate::fleet::history::History;
use crate::fleet::jobs::Job;
use crate::fleet::servers::Backend;

pub(super) fn check(history: &History, job: &Job, verdict: &mut Verdict) {
    let runs: Vec<_> = history.runs_of(job).collect();
    for (index, run) in runs.iter().enumerate() {
        let before = &runs[..index];
        for other in before.iter().filter(|other| other.last_step().at > run.began()) {
            // A quorum's quarantine protects the locks that its nodes forget.
            let is_forgotten = history.backend != Backend::Quorum && history.has_lost_data(other.began(), run.began());
            let has_lost_session = other.lost.is_some() && history.may_have_lost_session(other, run.began());
            let excuses = [(Excuse::LostData, is_forgotten), (Excuse::EndedSession, has_lost_session)];
            verdict.fail_unless(&excuses, Rule::Overlap, format!("{run} began during {other}"));
        }
        if let Some(newer) = before.iter().rfind(|other| other.tick > run.tick) {
            let excuses = [(Excuse::LostData, history.has_lost_data(newer.began(), run.began()))];
            verdict.fail_unless(&excuses, Rule::OutOfOrder, format!("{run} began after {newer}"));
        }
    }
}
