//! The rule for which records of jobs `prune` must spare. All backends share it.

use std::time::Duration;

use super::history::History;
use super::pages::{PAGE_LIFETIME, is_page};
use super::run::TICK_LIFETIME;

/// Returns whether pruning must spare a job's record or a page of this age. Without it, the job would repeat a tick or
/// run within its interval, and a scheduled job would vanish from the alert.
pub fn is_job_record_needed(text: &str, age: Duration) -> bool {
    if is_page(text) {
        return age < PAGE_LIFETIME;
    }
    let history = History::of_text(text, age);
    if history.first_due.as_ref().is_some_and(|first_due| age < first_due.keep) {
        return true;
    }
    let recent_ticks = || history.runs_with_ticks().map(|(_, run)| run).filter(|run| run.ago < TICK_LIFETIME);
    // Pages are found only through the record.
    let has_named_ticks = history.last_paged.is_some() || recent_ticks().any(|run| run.is_named);
    if history.is_retired {
        return has_named_ticks;
    }

    let has_ticks = has_named_ticks || recent_ticks().next().is_some();
    let is_within_interval = history.last.as_ref().zip(history.interval).is_some_and(|(run, least)| run.ago < least);
    let is_scheduled = history.schedule.as_ref().is_some_and(|schedule| age < schedule.keep);
    has_ticks || is_within_interval || is_scheduled
}
