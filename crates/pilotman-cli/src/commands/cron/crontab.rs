//! Reads the crontab of `pilotman cron`, and prints it for `--check`.

use std::collections::HashMap;
use std::fs::{File, canonicalize};
use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use nix::unistd::User;
use pilotman::unstable::ScheduleExt;

use crate::args::zone;
use crate::exit::{Code, Failure};
use crate::output::events::Reporter;
use crate::output::print_parts;
use crate::supervision::program;
use crate::text::escape;

mod line;
mod options;
mod parse;

use options::JobOptions;

const MAX_BYTES: usize = 1024 * 1024;
const SHOWN_DUE_TIMES: usize = 3;
/// System crontabs often name these, but a container may not have them.
const COMMON_USERS: [&str; 3] = ["root", "nobody", "www-data"];

pub(crate) type Crontab = parse::Crontab<JobOptions>;
pub(crate) type CronJob = parse::CronJob<JobOptions>;

/// Returns the contents of the file.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut text));
    read.map_err(|error| refusal(path, &format!("can't be read: {error}")))?;
    if text.len() > MAX_BYTES {
        return Err(refusal(path, "is larger than 1 MiB; split it, or move long commands into scripts"));
    }
    Ok(text)
}

/// Returns the error for a file that can't be used.
pub(crate) fn refusal(path: &Path, why: &str) -> Failure {
    Failure::new(Code::Misconfigured, format!("the crontab {} {why}", escape(&path.to_string_lossy())))
}

/// Parses the `text` of the file at `path`. Fails with one message that lists every bad line.
pub(crate) fn parse(path: &Path, text: &[u8]) -> Result<Crontab, Failure> {
    let mut crontab = parse::parse(text, ThisMachine::default()).map_err(|problems| {
        let lines: Vec<_> = problems.iter().map(|problem| escape(problem)).collect();
        refusal(path, &format!("has errors, so none of it is used:\n  {}", lines.join("\n  ")))
    })?;
    for warning in &mut crontab.warnings {
        *warning = escape(warning);
    }
    Ok(crontab)
}

/// Logs the warnings of a file that is put in force.
pub(crate) fn report_warnings(crontab: &Crontab, reporter: &Reporter) {
    for alert in &crontab.alerts {
        reporter.warn_even_if_quiet(alert);
    }
    for warning in &crontab.warnings {
        reporter.warn(warning);
    }
}

/// Prints each job with its next due times.
pub(crate) fn print(crontab: &Crontab) -> Result<(), Failure> {
    let now = SystemTime::now();
    print_parts(crontab.jobs.iter().map(|job| describe(job, now)))
}

fn describe(job: &CronJob, now: SystemTime) -> String {
    let schedule = &job.schedule;
    let mut text = format!("{}: {schedule}\n  runs {}\n", escape(&job.name), escape(&job.command));
    let due_times = std::iter::successors(schedule.next_after(now), |due| schedule.next_after(*due));
    for due in due_times.take(SHOWN_DUE_TIMES) {
        text += &format!("  due  {} ({})\n", schedule.local_time(due), pilotman::Schedule::tick(due));
    }
    text
}

/// Remembers the zones, because finding one reads many files, and a crontab may have thousands of jobs.
#[derive(Default)]
struct ThisMachine {
    zones: HashMap<Option<String>, Result<String, String>>,
}

impl parse::Context for ThisMachine {
    type Options = JobOptions;

    fn options(&mut self, words: &[&str]) -> Result<JobOptions, String> {
        JobOptions::read(words)
    }

    fn default_zone(&mut self, tz: Option<&str>) -> Result<String, String> {
        self.zones.entry(tz.map(str::to_owned)).or_insert_with(|| zone::for_crontab(tz)).clone()
    }

    fn is_user(&mut self, word: &str) -> bool {
        COMMON_USERS.contains(&word) || matches!(User::from_name(word), Ok(Some(_)))
    }

    fn is_program(&mut self, name: &str, path: Option<&str>) -> bool {
        program::exists(name, path)
    }

    fn is_working_directory(&mut self, path: &str) -> bool {
        canonicalize(path).is_ok_and(|path| std::env::current_dir().is_ok_and(|current| current == path))
    }
}

#[cfg(test)]
mod tests;
