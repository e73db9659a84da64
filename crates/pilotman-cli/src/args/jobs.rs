//! The arguments of `jobs`.

use std::time::Duration;

use clap::{ArgGroup, Args};
use pilotman::parse_duration;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("judged").args(["check", "prometheus"]).multiple(true))]
#[command(group = ArgGroup::new("reported").args(["check", "max_age", "forget"]))]
#[command(group = ArgGroup::new("named").args(["names", "history", "forget"]).multiple(true))]
pub(crate) struct Jobs {
    /// Show only these jobs. This works even if the backend can't list its jobs
    #[arg(value_name = "NAME", allow_negative_numbers = true)]
    pub(crate) names: Vec<String>,

    /// Treat each NAME as a physical name, as `run --physical` does
    #[arg(long, requires = "named")]
    pub(crate) physical: bool,

    /// Exit with 1 if a job is overdue by its schedule, has no schedule and has failed or never run, or if there is no
    /// job
    #[arg(long)]
    pub(crate) check: bool,

    /// How long after its due time a job may start, for --check and --prometheus [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "judged")]
    #[arg(conflicts_with_all = ["max_age", "forget"])]
    pub(crate) grace: Option<Duration>,

    /// Exit with 1 if a job has not succeeded within this time, such as 25h, or if there is no job
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_age: Option<Duration>,

    /// Print only problems, for --check, --max-age and --forget
    #[arg(short, long, requires = "reported")]
    pub(crate) quiet: bool,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,

    /// Print metrics for the textfile collector of Prometheus' node_exporter
    #[arg(long, conflicts_with_all = ["json", "max_age", "quiet"])]
    pub(crate) prometheus: bool,

    /// Print the last 16 ticks of this job, newest first, with exit status, duration and host. Exit with 1 if it has
    /// never run
    #[arg(long, value_name = "NAME", allow_negative_numbers = true)]
    #[arg(conflicts_with_all = ["names", "reported", "prometheus", "grace", "quiet"])]
    pub(crate) history: Option<String>,

    /// Retire this job, so that it is neither listed nor overdue until it runs again. Exit with 75 if its lock is held
    #[arg(long, value_name = "NAME", allow_negative_numbers = true)]
    #[arg(conflicts_with_all = ["names", "json", "prometheus"])]
    pub(crate) forget: Option<String>,
}
