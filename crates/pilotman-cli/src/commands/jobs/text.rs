//! Prints jobs as a table.

use std::time::{Duration, SystemTime};

use pilotman::unstable::{JobStatusExt, LastRunExt, ScheduleExt};
use pilotman::{JobState, JobStatus, LastRun, Schedule};
use unicode_width::UnicodeWidthStr;

use super::state;
use crate::output::columns::render;
use crate::output::layout::wrap;
use crate::output::records::{known, next_due};
use crate::text::{escape, format_compact};

/// Also in a mail from cron.
const COLUMNS: usize = 80;
/// Long names leave a host this many columns.
const MIN_HOST_COLUMNS: usize = 12;

fn row(job: &JobStatus, is_overdue: bool) -> [String; 6] {
    let last = job.last_run.as_ref();
    let ago = |ago: Duration| known(ago).map_or("unknown".into(), |ago| format_compact(ago) + " ago");
    let state = match last.filter(|_| !job.is_retired).map(|last| (last.state, last.exit_status)) {
        Some((JobState::Failed, Some(status))) => format!("failed ({status})"),
        // An old success would look as if all were well.
        Some((JobState::Succeeded, _)) if is_overdue => "overdue".to_owned(),
        _ => state(job).to_owned(),
    };
    [
        Some(escape(&job.name)),
        Some(state),
        last.map(|last| ago(last.ago)),
        last.and_then(|last| last.duration).map(format_compact),
        last.and_then(LastRun::host).map(|host| host.escape_default().to_string()),
        job.last_success.map(ago),
    ]
    .map(|cell| cell.unwrap_or("-".into()))
}

/// Returns the last tick and the next due time. As columns, they would not fit.
fn detail_line(job: &JobStatus, now: SystemTime) -> Option<String> {
    let tick = job.last_run.as_ref().and_then(|last| last.tick.as_deref());
    let next = next_due(job, now).map(|due| {
        format!("next due {} (in {})", Schedule::tick(due), format_compact(due.duration_since(now).unwrap_or_default()))
    });
    let parts: Vec<_> = tick.map(|tick| format!("last tick {}", escape(tick))).into_iter().chain(next).collect();
    (!parts.is_empty()).then(|| wrap("  ", &parts.join(", "), 2, COLUMNS))
}

fn schedule_line(job: &JobStatus, overdue: Option<SystemTime>) -> Option<String> {
    let overdue = overdue.map(|due| format!(", overdue for {}", Schedule::tick(due))).unwrap_or_default();
    Some(wrap("  ", &format!("schedule {}{overdue}", escape(job.schedule.as_deref()?)), 2, COLUMNS))
}

/// Shortens long hosts. A long name gets a line of its own, because users pass it to other commands.
pub(super) fn render_jobs(jobs: &[&JobStatus], grace: Duration, now: SystemTime) -> String {
    // `--check` reports a schedule that can't be read here.
    let overdue = |job: &JobStatus| job.overdue(grace, now).ok().flatten();
    let header = ["NAME", "STATE", "LAST RUN", "TOOK", "HOST", "LAST SUCCESS"];
    let mut rows: Vec<_> = jobs.iter().map(|job| row(job, overdue(job).is_some())).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].width()).fold(header[column].len(), Ord::max);
    let room = COLUMNS.saturating_sub([1, 2, 3, 5].map(width).iter().sum::<usize>() + 2 * (header.len() - 1));
    let host_room = room.saturating_sub(width(0)).max(MIN_HOST_COLUMNS).min(width(4));
    let mut long_names = vec![None];
    for row in &mut rows {
        if row[4].len() > host_room {
            row[4].replace_range(host_room - 1.., "…");
        }
        long_names.push((row[0].width() + host_room > room).then(|| std::mem::replace(&mut row[0], "…".into())));
    }
    let with_name = |(line, name): (&str, Option<String>)| match name {
        Some(name) => format!("{name}\n{}\n", line.replacen('…', " ", 1)),
        None => format!("{line}\n"),
    };
    let details_of =
        |job: &&JobStatus| detail_line(job, now).into_iter().chain(schedule_line(job, overdue(job))).collect();
    let details = std::iter::once(String::new()).chain(jobs.iter().map(details_of));
    let page = render(header, &rows);
    let lines = page.lines().zip(long_names).map(with_name);
    lines.zip(details).map(|(line, details)| line + &details).collect()
}
