//! The options that may follow a job's name in a crontab. They mean what they mean to `run`.

use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use pilotman::parse_duration;

use crate::args::Run;
use crate::args::on_lost::OnLost;

#[derive(Debug, PartialEq, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
pub(crate) struct JobOptions {
    #[arg(long, alias = "hold-at-most", value_name = "DURATION", value_parser = parse_duration)]
    at_most: Option<Duration>,

    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) start_within: Option<Duration>,

    #[arg(long)]
    retry_failed: bool,

    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,

    #[arg(long)]
    skip_if_held: bool,

    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    lease: Option<Duration>,

    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    grace: Option<Duration>,

    #[arg(long, value_name = "ACTION", default_value = "kill")]
    pub(crate) on_lost: OnLost,
}

impl JobOptions {
    pub(super) fn read(words: &[&str]) -> Result<Self, String> {
        let options = Self::try_parse_from(words).map_err(|error| Self::describe(&error))?;
        crate::supervision::check_options(options.as_run()).map_err(|failure| failure.message)?;
        Ok(options)
    }

    /// Returns clap's message in one line, without its usage.
    fn describe(error: &clap::Error) -> String {
        let text = error.to_string();
        let what = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        if error.kind() != ErrorKind::UnknownArgument {
            return what.to_owned();
        }
        let command = Self::command();
        let known: Vec<_> = command.get_arguments().filter_map(clap::Arg::get_long).collect();
        format!("{what}; a name is one word, and only these options may follow it: --{}", known.join(", --"))
    }

    pub(crate) fn as_run(&self) -> Run {
        Run {
            hold_at_most: self.at_most,
            start_within: self.start_within,
            retry_failed: self.retry_failed,
            max_attempts: self.max_attempts,
            skip_if_held: self.skip_if_held,
            lease: self.lease,
            grace: self.grace,
            on_lost: self.on_lost,
            ..Run::default()
        }
    }
}
