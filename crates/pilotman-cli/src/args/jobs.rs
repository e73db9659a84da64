//! The arguments of `jobs`.

use std::time::Duration;

use clap::Args;
use pilotman::parse_duration;

#[derive(Debug, Args)]
pub(crate) struct Jobs {
    /// Show only these jobs. This works even if the backend can't list its jobs
    #[arg(value_name = "NAME", allow_negative_numbers = true)]
    pub(crate) names: Vec<String>,

    /// Exit with 1 if a job has not succeeded within this time, such as 25h, or if there is no job
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_age: Option<Duration>,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}
