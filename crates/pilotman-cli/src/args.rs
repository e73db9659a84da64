//! Defines the command line.

use std::ffi::OsString;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use pilotman::parse_duration;

use crate::exit;
use crate::labels::LabelOptions;
use crate::on_lost::OnLost;

mod help;
mod pair;

/// Run a job under a lock, and manage locks.
///
/// Locks work across threads, processes and machines. They use a coordination service that you already run, or local
/// files.
#[derive(Debug, Parser)]
#[command(name = "pilotman", version, after_help = exit::table(), max_term_width = 100)]
pub(crate) struct Cli {
    /// The URL of the backend, such as `file:///var/lock/jobs` [env: PILOTMAN_BACKEND] [default: files in a per-user
    /// directory, shown by -v]
    #[arg(long, global = true, value_name = "URL", help_heading = "Global options")]
    pub(crate) backend: Option<String>,

    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses a command line. Its first word is the program.
    pub(crate) fn read(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
        let mut cli = Self::parse_words(line.clone())?;
        if let Command::Run(run) = &mut cli.command {
            run.find_command(&line).map_err(|message| {
                let mut command = Self::command();
                command.build();
                let run = command.find_subcommand_mut("run").map(std::mem::take).unwrap_or(command);
                clap::Error::raw(ErrorKind::MissingRequiredArgument, format!("{message}\n")).with_cmd(&run)
            })?;
        }
        Ok(cli)
    }

    fn parse_words(mut line: Vec<OsString>) -> Result<Self, clap::Error> {
        match Self::try_parse_from(&line) {
            Err(error) if error.kind() == ErrorKind::UnknownArgument && pair::mask_next(&mut line) => {
                Self::parse_words(line)
            }
            Err(error)
                if error.kind() == ErrorKind::DisplayHelp
                    && !line.iter().any(|word| word == "--help" || word == "help") =>
            {
                let shorten =
                    |sub: clap::Command| if sub.get_name() == "run" { sub.override_help(help::RUN) } else { sub };
                Err(Self::command().mut_subcommands(shorten).try_get_matches_from(&line).err().unwrap_or(error))
            }
            parsed => parsed,
        }
    }
}

// Don't put doc comments on flattened option structs. clap builds a subcommand's options lazily, after setting its
// description, so such a comment would overwrite that description.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Run COMMAND while holding the lock NAME
    Run(Box<Run>),
    /// Run COMMAND while leading the election NAME
    ///
    /// One candidate leads at a time. When COMMAND ends, the leader resigns and exits with the status of COMMAND.
    Elect(Box<Elect>),
    /// Show a lock's holders and waiters, its leader, and its last run
    Status(Status),
    /// List the locks on the backend
    List(List),
    /// Show locks and their holders, live
    ///
    /// This command is read-only.
    Top(Top),
    /// Print the physical name of a lock: its file, key or row
    Name(Physical),
    /// Wait until a lock is free
    Wait(Wait),
    /// Break a held lock
    Release(Release),
    /// Remove the records and files of locks that are no longer used
    ///
    /// Held and awaited locks, fences and token counters always stay. A job whose record is pruned can run again, so
    /// DURATION must be longer than the --at-least of every job on the backend.
    Prune(Prune),
    /// Check that the backend is configured safely, and suggest fixes
    ///
    /// This command is read-only. It exits with 78 if it finds a problem or the backend refuses access, and with 69
    /// if the backend is unreachable. Otherwise it exits with 0, even after warnings and notes.
    Doctor(Doctor),
    /// List the backends in this build and their capabilities
    Backends(Backends),
    /// Print a completion script for a shell
    Completions(Completions),
    /// Print the manual page in roff format: `pilotman man | man -l -`
    Man(Man),
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Kind {
    /// Use a read lock, which can be shared with other readers but not with a writer (-x)
    ///
    /// A mutex (neither -s nor -x) with the same name is a separate lock.
    #[arg(short, long, conflicts_with_all = ["exclusive", "permits"])]
    pub(crate) shared: bool,

    /// Use a write lock, which excludes readers (-s) and other writers
    #[arg(short = 'x', long, conflicts_with = "permits")]
    pub(crate) exclusive: bool,

    /// Use a semaphore with N permits. All callers must use the same N
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) permits: Option<u32>,

    /// Treat NAME as a physical name: a file, key or row, as printed by `name` and `list --physical`
    #[arg(long)]
    pub(crate) physical: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Verbosity {
    /// Don't report waiting or conflicts; still print errors
    #[arg(short, long, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    /// Report the backend and each step: waiting, acquiring, releasing
    #[arg(short, long)]
    pub(crate) verbose: bool,

    /// Write events to standard error as JSON, one per line: waiting, acquired, at-risk, lost, released, error, exit
    #[arg(long, conflicts_with = "verbose")]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitOptions {
    /// Try once, and exit with 75 if others hold the lock
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Wait at most this long, such as 10, 1.5s, 500ms, 2m, 1h; then exit with 75 [default: no limit]
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,

    /// Retry an unreachable backend until the wait ends. Use this for jobs that start at boot
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) retry_unreachable: bool,

    /// Exit with N instead of 75 when others hold the lock
    #[arg(short = 'E', long, value_name = "N")]
    pub(crate) conflict_exit_code: Option<u8>,
}

/// Parses one name of a comma-separated list. Trims the name, so that `a, b` means `a,b`.
fn parse_listed_name(name: &str) -> Result<String, std::convert::Infallible> {
    Ok(name.trim().to_owned())
}

#[derive(Debug, Args)]
#[command(
    after_help = exit::table(),
    override_usage = "pilotman run [OPTIONS] NAME [--] COMMAND [ARG]...\n       pilotman run [OPTIONS] --all NAMES -- COMMAND [ARG]..."
)]
pub(crate) struct Run {
    /// The name of the lock
    #[arg(required_unless_present = "all", allow_negative_numbers = true, value_parser = pair::os_name())]
    pub(crate) name: Option<OsString>,

    /// The program and its arguments. They are passed unchanged, without a shell
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,

    #[command(flatten, next_help_heading = "If the lock is held")]
    pub(crate) wait_options: WaitOptions,

    /// Skip COMMAND and exit with 0 if others hold the lock. An outage is still an error, unless the backend had
    /// reported a holder before the -w timeout
    #[arg(long, conflicts_with_all = ["conflict_exit_code"])]
    pub(crate) skip_if_held: bool,

    /// Skip COMMAND if it started less than this long ago on any machine, even if it failed. A skip exits with 75, or
    /// with 0 if --skip-if-held is set
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_duration,
        conflicts_with_all = ["shared", "exclusive", "permits", "all"], help_heading = "Scheduled jobs")]
    pub(crate) at_least: Option<Duration>,

    /// Let COMMAND run again within --at-least if the last run did not succeed
    #[arg(long, requires = "at_least", help_heading = "Scheduled jobs")]
    pub(crate) retry_failed: bool,

    /// Keep the lock at least this long, even if COMMAND ends sooner
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "Scheduled jobs")]
    pub(crate) hold_at_least: Option<Duration>,

    /// Keep the lock at most this long. The --on-lost action is taken shortly before the limit
    #[arg(long, visible_alias = "at-most", value_name = "DURATION", value_parser = parse_duration, help_heading = "Scheduled jobs")]
    pub(crate) hold_at_most: Option<Duration>,

    #[command(flatten, next_help_heading = "Which lock")]
    pub(crate) kind: Kind,

    /// Acquire these comma-separated locks instead of NAME: all or none, in an order that avoids deadlocks
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        value_parser = parse_listed_name,
        conflicts_with_all = ["shared", "exclusive", "permits", "physical", "lease", "token"]
    )]
    pub(crate) all: Option<Vec<String>>,

    /// How long the hold lasts unless renewed, on backends with leases [default: the backend's]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "While COMMAND runs")]
    pub(crate) lease: Option<Duration>,

    /// What to do to COMMAND when the lock is lost: `kill` (TERM, then KILL), `signal:SIG`, or `ignore`
    #[arg(long, value_name = "ACTION", default_value = "kill", help_heading = "While COMMAND runs")]
    pub(crate) on_lost: OnLost,

    /// Signal COMMAND this long before the hold ends [default: a sixth of the lease; without a lease, at most 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "While COMMAND runs")]
    pub(crate) grace: Option<Duration>,

    /// Get a fencing token (PILOTMAN_TOKEN) even if that costs an extra write
    #[arg(long, help_heading = "While COMMAND runs")]
    pub(crate) token: bool,

    /// Don't let COMMAND inherit the lock, so that its background processes can't keep the lock held
    #[arg(long, help_heading = "While COMMAND runs")]
    pub(crate) close: bool,

    #[command(flatten, next_help_heading = "Output")]
    pub(crate) verbosity: Verbosity,

    /// Write JSON events to file descriptor N. The last one shows whether COMMAND or pilotman set the exit status
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) status_fd: Option<i32>,

    #[command(flatten)]
    pub(crate) label_options: LabelOptions,
}

impl Run {
    /// With `--all` there is no NAME, so clap has stored the command's first word in `name`. This moves that word to
    /// `command`. With `--all`, the command must also follow `--`, or clap would mistake its options for pilotman's.
    /// Fails if that `--` is missing, or if there is no command.
    fn find_command(&mut self, line: &[OsString]) -> Result<(), &'static str> {
        if self.all.is_some()
            && let Some(program) = self.name.take()
        {
            self.command.insert(0, program);
            let after_dashes = line.iter().position(|word| word == "--").map(|dashes| &line[dashes + 1..]);
            if after_dashes != Some(&self.command[..]) {
                return Err("--all replaces NAME; put -- before the command");
            }
        }
        if self.command.is_empty() { Err("no command was given") } else { Ok(()) }
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = exit::table(),
    override_usage = "pilotman elect [OPTIONS] NAME [--] COMMAND [ARG]...\n       pilotman elect --observe [--json] NAME"
)]
pub(crate) struct Elect {
    /// The name of the election
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    /// The value that observers see, such as the leader's address [default: the host name]
    #[arg(long)]
    pub(crate) value: Option<String>,

    /// Campaign again after COMMAND ends, until a signal ends pilotman
    #[arg(long)]
    pub(crate) restart: bool,

    /// Print each leader change instead of campaigning
    #[arg(long, conflicts_with_all = ["value", "restart", "command"])]
    pub(crate) observe: bool,

    /// The leader's lease, on backends with leases. A dead leader is replaced within this time
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) lease: Option<Duration>,

    /// Signal COMMAND this long before the term ends [default: a sixth of the lease; without a lease, at most 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) grace: Option<Duration>,

    #[command(flatten)]
    pub(crate) label_options: LabelOptions,

    #[command(flatten)]
    pub(crate) verbosity: Verbosity,

    /// The program and its arguments. They are passed unchanged, without a shell
    #[arg(trailing_var_arg = true, value_name = "COMMAND", required_unless_present = "observe")]
    pub(crate) command: Vec<OsString>,
}

impl Elect {
    /// Returns the equivalent `run` options. Background processes that outlive the command don't inherit the lock.
    pub(crate) fn as_run(&self) -> Run {
        Run {
            name: Some(self.name.clone().into()),
            all: None,
            wait_options: WaitOptions { retry_unreachable: self.restart, ..WaitOptions::default() },
            kind: Kind::default(),
            lease: self.lease,
            hold_at_least: None,
            hold_at_most: None,
            skip_if_held: false,
            at_least: None,
            retry_failed: false,
            on_lost: OnLost::Kill,
            grace: self.grace,
            token: true,
            close: true,
            status_fd: None,
            label_options: self.label_options.clone(),
            verbosity: self.verbosity,
            command: self.command.clone(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// The name of the lock
    #[arg(allow_negative_numbers = true, value_parser = pair::name())]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// List only held locks
    #[arg(long)]
    pub(crate) held: bool,

    /// Print physical names, which other commands accept with --physical
    #[arg(long)]
    pub(crate) physical: bool,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Show only these locks. This works even if the backend can't list its locks
    #[arg(value_name = "NAME", allow_negative_numbers = true, value_parser = pair::name())]
    pub(crate) names: Vec<String>,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// Show free locks too
    #[arg(short, long)]
    pub(crate) all: bool,

    /// The time between refreshes
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "2s")]
    pub(crate) interval: Duration,

    /// Print one snapshot and exit
    #[arg(long)]
    pub(crate) once: bool,

    /// Print JSON: one line per snapshot
    #[arg(long)]
    pub(crate) json: bool,

    /// Disable colours, like the environment variable NO_COLOR
    #[arg(long)]
    pub(crate) no_color: bool,
}

// The arguments of `pilotman name`.
#[derive(Debug, Args)]
pub(crate) struct Physical {
    /// The name of the lock
    #[arg(allow_negative_numbers = true, value_parser = pair::name())]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,
}

#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// The name of the lock
    #[arg(allow_negative_numbers = true, value_parser = pair::name())]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) wait_options: WaitOptions,

    #[command(flatten)]
    pub(crate) kind: Kind,

    #[command(flatten)]
    pub(crate) verbosity: Verbosity,
}

#[derive(Debug, Args)]
pub(crate) struct Release {
    /// The name of the lock
    #[arg(allow_negative_numbers = true, value_parser = pair::name())]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// Break the lock; its holder may keep running
    #[arg(long)]
    pub(crate) force: bool,

    /// Don't ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Prune {
    /// Remove what was last used this long ago, such as 90d. It must be longer than the --at-least of every job, or
    /// that job can run again too early
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    pub(crate) older_than: Duration,

    /// Only list what would be removed
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Don't ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Refuses a bare number. Elsewhere it means seconds, but here the user probably means days.
fn parse_age(text: &str) -> Result<Duration, String> {
    let age = parse_duration(text).map_err(|error| error.to_string())?;
    if text.contains(char::is_alphabetic) { Ok(age) } else { Err(format!("add a unit, as in {}d", text.trim())) }
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Show only notes, warnings and problems
    #[arg(short, long)]
    pub(crate) quiet: bool,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Backends {
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// The shell
    pub(crate) shell: clap_complete::Shell,
}

#[derive(Debug, Args)]
pub(crate) struct Man {
    /// Print the page of this subcommand [default: the main page]
    pub(crate) subcommand: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_is_valid() {
        Cli::command().debug_assert();
    }

    fn run(line: &[&str]) -> Result<Run, clap::Error> {
        let line = ["pilotman", "run"].iter().chain(line);
        match Cli::read(line)?.command {
            Command::Run(run) => Ok(*run),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn arguments_after_dashes_belong_to_job() {
        let run = run(&["-w", "2m", "x", "--", "prog", "-n", "--", "--json", ""]).unwrap();
        assert_eq!(run.command, ["prog", "-n", "--", "--json", ""]);
        assert_eq!(run.wait_options.wait, Some(Duration::from_secs(120)));
        assert!(!run.wait_options.no_wait && !run.verbosity.json);
    }

    #[test]
    fn flags_that_contradict_each_other_are_refused() {
        for line in [
            &["-n", "-w", "1", "x"][..],
            &["-s", "-x", "x"],
            &["-s", "--permits", "2", "x"],
            &["-x", "--permits", "2", "x"],
            &["--all", "a,b", "x"],
            &["--all", "a,b", "-s"],
            &["--all", "a,b", "--physical"],
            &["--all", "a,b", "--permits", "2"],
            &["-q", "-v", "x"],
            &["--permits", "0", "x"],
            &["--permits", "-1", "x"],
            &["--grace", "soon", "x"],
            &["--on-lost", "weep", "x"],
            &["-E", "256", "x"],
            &["--status-fd", "0", "x"],
            &["--skip-if-held", "-E", "3", "x"],
            &["--at-least", "5m", "-s", "x"],
            &["--retry-failed", "x"],
            &[],
        ] {
            let line: Vec<_> = line.iter().copied().chain(["--", "true"]).collect();
            assert!(run(&line).is_err(), "{line:?} was accepted");
        }
        assert!(run(&["x", "--"]).is_err() && run(&["x"]).is_err(), "a command is needed");
    }

    #[test]
    fn dashes_are_optional_after_a_name() {
        for line in [&["-n", "x", "prog", "-n", "--", "-v"][..], &["x", "-n", "prog", "-n", "--", "-v"]] {
            let run = run(line).unwrap();
            assert_eq!((run.name.unwrap(), run.wait_options.no_wait, run.verbosity.verbose), ("x".into(), true, false));
            assert_eq!(run.command, ["prog", "-n", "--", "-v"]);
        }
        let all = run(&["--all", "a,b", "-n", "--", "prog", "-v"]).unwrap();
        assert_eq!((all.name, all.command), (None, vec!["prog".into(), "-v".into()]));
        for line in [&["--all", "a,b", "prog"][..], &["--all", "a,b", "x", "--", "prog"], &["--all", "a,b"], &["x"]] {
            assert!(run(line).is_err(), "{line:?} was accepted");
        }
    }
}
