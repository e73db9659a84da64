//! The arguments of `acquire` and `release`.

use std::time::Duration;

use clap::Args;
use pilotman::{LeaseId, parse_duration};

use super::{Kind, Verbosity, WaitOptions, pair};

#[derive(Debug, Args)]
pub(crate) struct Acquire {
    /// The name of the mutex
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    /// Hold the lock this long, such as 30m, unless it is released. At most 7d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_hold_time)]
    pub(crate) time: HoldTime,

    /// Don't take the lock, but set the remaining time of the hold with this id. Exits with 76 if it has ended
    #[arg(long, value_name = "ID", conflicts_with_all = ["labels", "retry_unreachable"])]
    pub(crate) lease_id: Option<LeaseId>,

    /// Show KEY=VALUE, such as reason=freeze, next to the lock's holder. Can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = crate::args::labels::parse)]
    pub(crate) labels: Vec<(String, String)>,

    #[command(flatten)]
    pub(crate) wait_options: WaitOptions,

    #[command(flatten)]
    pub(crate) verbosity: Verbosity,
}

/// The value of `--for`.
#[derive(Debug, Clone)]
pub(crate) struct HoldTime {
    pub(crate) duration: Duration,
    /// Set if the value has no unit, because whoever writes `--for 30` may well mean minutes.
    pub(crate) warning: Option<String>,
}

fn parse_hold_time(text: &str) -> pilotman::Result<HoldTime> {
    let duration = parse_duration(text)?;
    let text = text.trim();
    let warning = (!text.contains(char::is_alphabetic))
        .then(|| format!("--for {text} means {text} seconds; add a unit, such as {text}s or {text}m"));
    Ok(HoldTime { duration, warning })
}

#[derive(Debug, Args)]
pub(crate) struct Release {
    /// The name of the lock
    #[arg(allow_negative_numbers = true, value_parser = pair::name())]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// End the hold for which `acquire` printed this id. Exits with 76 if it had already ended
    #[arg(long, value_name = "ID", conflicts_with_all = ["force", "shared", "exclusive", "permits"])]
    pub(crate) lease_id: Option<LeaseId>,

    /// Break the lock; its holder may keep running
    #[arg(long)]
    pub(crate) force: bool,

    /// Break only the hold with this id, which `status` shows in parentheses. Exits with 75 if nobody has it
    #[arg(long, value_name = "ID", requires = "force", conflicts_with = "lease_id")]
    pub(crate) owner: Option<String>,

    /// Don't ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
}
