//! The short help of `pilotman` and of `run`. The generated ones fill more than a screen.

/// A template for clap. Fits a terminal of 80 × 24 together with the next prompt.
pub(super) const MAIN: &str = "\
{about}
Usage: pilotman [--backend URL] COMMAND

{subcommands}

`pilotman COMMAND -h` explains a command.
`pilotman --help` lists the global options and the exit statuses.";

/// Fits a terminal of 80 × 24 together with the next prompt.
pub(super) const RUN: &str = "\
Run COMMAND while holding the lock NAME
Usage: pilotman run [OPTIONS] NAME [--] COMMAND [ARG]...

If the lock is held (default: wait without a limit):
  -n, --no-wait            Exit with 75
  -w, --wait DURATION      Wait at most this long, such as 10s; then exit 75
  --skip-if-held           Exit with 0
Scheduled jobs (or let `pilotman cron` run a whole crontab):
  --schedule TEXT          Run at once, unless its latest due time has run
  --at-most DURATION       Stop COMMAND after this long, and exit with 76
Which lock (default: a mutex in a per-user directory):
  --backend URL            Such as redis://10.0.0.5 [env: PILOTMAN_BACKEND]
  -s, -x, --permits N      A read lock, a write lock, or one of N permits
  --all NAMES              Several comma-separated locks instead of NAME
Output:
  -q, -v, --json           Less, more, or events as JSON
  --label KEY=VALUE        Show this next to the holder in `pilotman status`

Example:
  pilotman run --schedule '0 3 * * * UTC' --at-most 2h nightly -- ./backup.sh

`pilotman run --help` lists all options and the exit statuses.";

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::args::Cli;

    #[test]
    fn short_help_names_only_options_that_exist() {
        let mut command = Cli::command();
        command.build();
        let Some(run) = command.find_subcommand_mut("run") else { return };
        let full = run.render_long_help().to_string();
        let (options, _) = super::RUN.split_once("Example:").unwrap();
        for option in options.split([' ', ',', '\n']).filter(|word| word.starts_with('-')) {
            assert!(full.contains(&format!(" {option}")), "{option}");
        }
    }
}
