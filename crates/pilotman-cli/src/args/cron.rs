//! The options of `pilotman cron`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Cron {
    /// The crontab. A comment such as `# pilotman: backup --at-most 2h` names the job below it
    pub(crate) file: PathBuf,

    /// Only check the file, the backend's URL and, if it answers, the server. Print each job's next three due times
    #[arg(long, conflicts_with_all = ["now", "json"])]
    pub(crate) check: bool,

    /// With --check, don't contact the server
    #[arg(long, requires = "check")]
    pub(crate) offline: bool,

    /// Run the latest due time of this job at once, even if it has run, and exit with its status
    #[arg(long, value_name = "NAME")]
    pub(crate) now: Option<String>,

    /// Read the file again at the signal HUP, instead of stopping. Running jobs finish under their old line
    #[arg(long)]
    pub(crate) reload_on_hup: bool,

    /// Don't log starts and successes; still log failures
    #[arg(short, long, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    /// Also log the due times that other machines have run
    #[arg(short, long)]
    pub(crate) verbose: bool,

    /// Write events to standard error as JSON, one per line, such as started, ended, skipped, missed, lost, warning and
    /// error
    #[arg(long, conflicts_with = "verbose")]
    pub(crate) json: bool,
}
