//! `pilotman jobs`: shows each job's last run and last success, and alerts if that success is too old.

use std::time::Duration;

use pilotman::backend::Holder;
use pilotman::{ErrorKind, JobState, JobStatus, LastRun};
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

use crate::args::Jobs;
use crate::backend::Backend;
use crate::duration::{format_compact, format_duration};
use crate::events::{escape, printable, say};
use crate::exit::{Ending, Failure};
use crate::output::{print, print_json};
use crate::records::{add_job, describe_ago, known};
use crate::table::{render, with_header};

/// The exit status of an alert.
const OVERDUE: Ending = Ending::Own(1);
/// Also in a mail from cron.
const COLUMNS: usize = 80;
/// Long names leave a host this many columns.
const MIN_HOST_COLUMNS: usize = 12;

pub(crate) fn jobs(args: &Jobs, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?;
    let jobs = match &args.names[..] {
        [] => locks.jobs().map_err(|error| match error.kind() {
            ErrorKind::Unsupported if locks.capabilities().records => {
                error.with_advice("name the jobs: pilotman jobs NAME...")
            }
            _ => error,
        })?,
        names => names.iter().map(|name| locks.mutex(name).job().status()).collect::<Result<_, _>>()?,
    };
    let is_overdue = |job: &JobStatus| args.max_age.map(|max_age| job.last_success.is_none_or(|ago| ago > max_age));
    if args.json {
        print_json(&jobs.iter().map(|job| as_json(job, is_overdue(job))).collect())?;
    } else if !jobs.is_empty() {
        print(&as_text(&jobs))?;
    }
    if jobs.is_empty() {
        say("no job has run on this backend with --once-per, --tick or --at-least");
    }
    let Some(max_age) = args.max_age.map(format_duration) else { return Ok(Ending::Success) };
    let overdue: Vec<_> = jobs.iter().filter(|job| is_overdue(job) == Some(true)).collect();
    for job in &overdue {
        let last = job.last_success.map_or("none on record".into(), describe_ago);
        say(&format!("'{}' has not succeeded within {max_age}; last success: {last}", printable(&job.name)));
    }
    Ok(if jobs.is_empty() || !overdue.is_empty() { OVERDUE } else { Ending::Success })
}

fn state(job: &JobStatus) -> &'static str {
    job.last_run.as_ref().map_or("never-ran", |last| last.state.as_str())
}

fn host(run: &LastRun) -> Option<String> {
    let mut holder = Holder::default();
    holder.set_process(&run.owner);
    holder.host
}

fn as_json(job: &JobStatus, is_overdue: Option<bool>) -> Value {
    let host = job.last_run.as_ref().and_then(host);
    let mut value = json!({ "name": job.name, "state": state(job), "host": host, "overdue": is_overdue });
    add_job(Some(job), &mut value);
    value
}

fn row(job: &JobStatus) -> [String; 6] {
    let last = job.last_run.as_ref();
    let ago = |ago: Duration| known(ago).map_or("unknown".into(), |ago| format_compact(ago) + " ago");
    let status = last.filter(|last| last.state == JobState::Failed).and_then(|last| last.exit_status);
    [
        Some(escape(&job.name)),
        Some(status.map_or(state(job).into(), |status| format!("failed ({status})"))),
        last.map(|last| ago(last.ago)),
        last.and_then(|last| last.duration).map(format_compact),
        last.and_then(host).map(|host| host.escape_default().to_string()),
        job.last_success.map(ago),
    ]
    .map(|cell| cell.unwrap_or("-".into()))
}

/// Shortens long hosts. A long name gets a line of its own, because users pass it to other commands.
fn as_text(jobs: &[JobStatus]) -> String {
    let header = ["NAME", "STATE", "LAST RUN", "TOOK", "HOST", "LAST SUCCESS"];
    let rows: Vec<_> = jobs.iter().map(row).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].width()).fold(header[column].len(), Ord::max);
    let room = COLUMNS.saturating_sub([1, 2, 3, 5].map(width).iter().sum::<usize>() + 2 * (header.len() - 1));
    let host_room = room.saturating_sub(width(0)).max(MIN_HOST_COLUMNS).min(width(4));
    let (mut table, mut long_names) = (with_header(&header), vec![None]);
    for mut row in rows {
        if row[4].len() > host_room {
            row[4].replace_range(host_room - 1.., "…");
        }
        long_names.push((row[0].width() + host_room > room).then(|| std::mem::replace(&mut row[0], "…".into())));
        table.add_row(row);
    }
    let with_name = |(line, name): (&str, Option<String>)| match name {
        Some(name) => format!("{name}\n{}\n", line.replacen('…', " ", 1)),
        None => format!("{line}\n"),
    };
    render(&table).lines().zip(long_names).map(with_name).collect()
}
