//! The `--label` and `--show-command` options, which attach labels to a lock holder.

use std::ffi::OsString;

use clap::Args;
use pilotman::{Error, Labels};

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct LabelOptions {
    /// Show KEY=VALUE, such as deploy=blue, next to the lock's holder. Can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse)]
    labels: Vec<(String, String)>,

    /// Show the command line next to the holder. Its arguments may contain secrets
    #[arg(long)]
    show_command: bool,
}

impl LabelOptions {
    /// Returns the labels of a job. Shortens the command line if it doesn't fit.
    pub(crate) fn labels(&self, command: &[OsString]) -> Result<Labels, Error> {
        /// The length of the `command` label without its value.
        const OVERHEAD: usize = " command=\"\"".len();
        const ELLIPSIS: &str = "...";
        let pairs = || self.labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let labels = Labels::of(pairs())?;
        let room = Labels::MAX_LENGTH.saturating_sub(labels.as_str().len() + OVERHEAD);
        if !self.show_command || room <= ELLIPSIS.len() {
            return Ok(labels);
        }
        let words: Vec<_> = command.iter().map(|word| word.to_string_lossy()).collect();
        let to_printable_ascii = |c: char| if matches!(c, ' '..='~') { c } else { '?' };
        let mut line: String = words.join(" ").chars().map(to_printable_ascii).collect();
        if line.len() > room {
            line.truncate(room - ELLIPSIS.len());
            line.push_str(ELLIPSIS);
        }
        Labels::of(pairs().chain([("command", line.as_str())]))
    }
}

pub(crate) fn parse(label: &str) -> Result<(String, String), Error> {
    let (key, value) = label.split_once('=').unwrap_or((label, ""));
    Labels::of([(key, value)]).map(|_| (key.to_owned(), value.to_owned()))
}
