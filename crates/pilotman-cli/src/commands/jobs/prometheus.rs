//! Prints jobs in the text format of Prometheus.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman::JobState;

use super::Checked;
use crate::output::records::{known, next_due};

/// A gauge with a sample for each job: its name after `pilotman_job_`, its help, and its value if that is known.
type Gauge = (&'static str, &'static str, fn(&Checked, SystemTime) -> Option<f64>);

const GAUGES: [Gauge; 6] = [
    ("overdue", "Whether `pilotman jobs --check` reports the job.", |checked, _| {
        Some(f64::from(checked.problem.is_some()))
    }),
    ("running", "Whether the job is running.", |checked, _| {
        Some(f64::from(checked.job.last_run.as_ref().is_some_and(|last| last.state == JobState::Running)))
    }),
    ("running_since_timestamp_seconds", "When the job that is running started.", |checked, now| {
        let running = checked.job.last_run.as_ref().filter(|last| last.state == JobState::Running)?;
        timestamp(now.checked_sub(known(running.ago)?)?)
    }),
    ("last_duration_seconds", "How long the last run took.", |checked, _| {
        Some(checked.job.last_run.as_ref()?.duration?.div_duration_f64(Duration::from_secs(1)))
    }),
    ("last_success_timestamp_seconds", "When the last successful run ended.", |checked, now| {
        timestamp(now.checked_sub(known(checked.job.last_success?)?)?)
    }),
    ("next_due_timestamp_seconds", "When the job is due next.", |checked, now| timestamp(next_due(&checked.job, now)?)),
];

pub(super) fn render(jobs: &[Checked], now: SystemTime) -> String {
    // The collector rejects a repeated series, which a repeated NAME would give.
    let jobs: BTreeMap<_, _> = jobs.iter().map(|checked| (escape_label(&checked.job.name), checked)).collect();
    let mut page = header("pilotman_jobs", "The number of jobs.") + &format!("pilotman_jobs {}\n", jobs.len());
    for (suffix, help, value) in GAUGES {
        let metric = format!("pilotman_job_{suffix}");
        page += &header(&metric, help);
        // The label `job` belongs to Prometheus itself.
        let sample = |(name, checked): (&String, &&Checked)| {
            Some(format!("{metric}{{name=\"{name}\"}} {}\n", value(checked, now)?))
        };
        page.extend(jobs.iter().filter_map(sample));
    }
    page
}

fn header(metric: &str, help: &str) -> String {
    format!("# HELP {metric} {help}\n# TYPE {metric} gauge\n")
}

fn escape_label(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// Returns whole seconds since 1970.
fn timestamp(time: SystemTime) -> Option<f64> {
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs_f64().floor())
}
