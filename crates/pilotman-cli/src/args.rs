//! The command line, as clap reads it.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use pilotman::parse_duration;

use crate::exit;
use crate::labels::Shown;

/// Run a job under a lock, and look after locks.
///
/// Locks are between threads, processes and machines, on the coordination service you already run, or on files if you
/// run none.
#[derive(Debug, Parser)]
#[command(name = "pilotman", version, after_help = exit::TABLE, max_term_width = 100)]
pub(crate) struct Cli {
    /// Where the locks are, such as `file:///var/lock/jobs` [env: PILOTMAN_BACKEND] [default: files in a directory of
    /// your user's, which -v shows]
    #[arg(long, global = true, value_name = "URL", help_heading = "Global options")]
    pub(crate) backend: Option<String>,

    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Reads a command line, the first word of which is the program.
    pub(crate) fn read(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
        #[cfg_attr(not(unix), expect(unused_mut, reason = "run is for Unix only"))]
        let mut cli = Self::try_parse_from(&line)?;
        #[cfg(unix)]
        if let Command::Run(run) = &mut cli.command {
            run.find_command(&line).map_err(|message| {
                let mut command = <Self as clap::CommandFactory>::command();
                command.build();
                let run = command.find_subcommand_mut("run").map(std::mem::take).unwrap_or(command);
                clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, format!("{message}\n")).with_cmd(&run)
            })?;
        }
        Ok(cli)
    }
}

// Each call builds only the options of its own subcommand. So a doc comment on a group of options would replace the
// description of the subcommand.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Run COMMAND while holding the lock NAME
    #[cfg(unix)]
    Run(Box<Run>),
    /// Run COMMAND while leading the election NAME
    ///
    /// One of all that campaign under this name leads at a time. When COMMAND ends, the leader resigns and exits with its status.
    Elect(Box<Elect>),
    /// Tell who holds a lock, since when, for how long still, and who waits
    Status(Status),
    /// List the locks that the backend knows
    List(List),
    /// Show who holds what, live
    ///
    /// It looks and changes nothing.
    Top(Top),
    /// Print the physical name: the file, key or row that stands for a lock
    Name(Physical),
    /// Wait until a lock is free
    #[cfg(unix)]
    Wait(Wait),
    /// Break a lock that somebody holds
    Release(Release),
    /// Tell whether the backend is set up safely: what is not, and what to do about it
    ///
    /// It looks and changes nothing. Exit status: 0 if there is no problem (warnings and notes are none), 78 if there
    /// is one or the backend refuses us, 69 if it can't be reached.
    Doctor(Doctor),
    /// List the backends of this build, with what they can do
    Backends(Backends),
    /// Print a completion script for a shell
    Completions(Completions),
    /// Print the manual page, as roff: `pilotman man | man -l -`
    Man(Man),
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Kind {
    /// The read side of a reader-writer lock: any number of holders, none beside a -x
    ///
    /// A plain mutex (neither -s nor -x) of the same name is another lock.
    #[arg(short, long, conflicts_with_all = ["exclusive", "permits"])]
    pub(crate) shared: bool,

    /// The write side of the reader-writer lock whose read side is -s
    #[arg(short = 'x', long, conflicts_with = "permits")]
    pub(crate) exclusive: bool,

    /// One of N permits: a semaphore with up to N holders. All must give the same N
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) permits: Option<u32>,

    /// NAME is the physical name: the file, key or row, as `name` and `list --physical` print it
    #[arg(long)]
    pub(crate) physical: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Verbosity {
    /// Say nothing about waiting and about locks that others hold; errors are still told
    #[arg(short, long, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    /// Say what is done: the backend, waiting, acquiring, releasing
    #[arg(short, long)]
    pub(crate) verbose: bool,

    /// Write events to standard error as JSON, one a line: waiting, acquired, at-risk, lost, released, error, exit
    #[arg(long, conflicts_with = "verbose")]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitOptions {
    /// Don't wait: one attempt, and exit with 75 if others hold the lock
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Wait at most this long, such as 10, 1.5s, 500ms, 2m, 1h; then exit with 75 [default: as long as it takes]
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,

    /// While the backend can't be reached, try again until the limit of the wait: for jobs that start with the machine
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) retry_unreachable: bool,

    /// Exit with N instead of 75 when others hold the lock
    #[arg(short = 'E', long, value_name = "N")]
    pub(crate) conflict_exit_code: Option<u8>,
}

/// One name of a list, in which people write spaces behind the commas.
#[cfg(unix)]
fn parse_listed_name(name: &str) -> Result<String, std::convert::Infallible> {
    Ok(name.trim().to_owned())
}

#[cfg(unix)]
#[derive(Debug, Args)]
#[command(
    after_help = exit::TABLE,
    override_usage = "pilotman run [OPTIONS] NAME [--] COMMAND [ARG]...\n       pilotman run [OPTIONS] --all NAMES -- COMMAND [ARG]..."
)]
pub(crate) struct Run {
    /// The name of the lock
    #[arg(required_unless_present = "all", allow_negative_numbers = true)]
    pub(crate) name: Option<OsString>,

    /// Hold all these locks, comma-separated, instead of NAME: all or none, in an order that can't deadlock
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        value_parser = parse_listed_name,
        conflicts_with_all = ["shared", "exclusive", "permits", "physical", "lease", "token"]
    )]
    pub(crate) all: Option<Vec<String>>,

    #[command(flatten)]
    pub(crate) patience: WaitOptions,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// How long the hold lasts unless renewed, on backends with leases [default: the backend's]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) lease: Option<Duration>,

    /// Keep the lock at least this long, even if COMMAND ends before
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) hold_at_least: Option<Duration>,

    /// Keep the lock at most this long: COMMAND is ended as when the lock is lost, before the time is up
    #[arg(long, visible_alias = "at-most", value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) hold_at_most: Option<Duration>,

    /// Skip COMMAND while others hold the lock: exit with 0. An error of the backend never skips it
    #[arg(long, conflicts_with_all = ["conflict_exit_code"])]
    pub(crate) skip_if_held: bool,

    /// Skip COMMAND if it ran less than this long ago, on any machine: exit with 75, or 0 with --skip-if-held. The time counts from
    /// its start, also if it failed
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_duration,
        conflicts_with_all = ["shared", "exclusive", "permits", "all"]
    )]
    pub(crate) at_least: Option<Duration>,

    /// Let COMMAND run again within --at-least if the last run did not succeed
    #[arg(long, requires = "at_least")]
    pub(crate) retry_failed: bool,

    /// What COMMAND gets when the lock is being lost: `kill` (TERM, and KILL in time), `signal:SIG`, or `ignore`
    #[arg(long, value_name = "ACTION", default_value = "kill")]
    pub(crate) on_lost: crate::run::loss::OnLost,

    /// How long before the end of the hold COMMAND is told [default: a sixth of the lease, else up to 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) grace: Option<Duration>,

    /// Get a fencing token (PILOTMAN_TOKEN) even where it costs a write
    #[arg(long)]
    pub(crate) token: bool,

    #[command(flatten)]
    pub(crate) shown: Shown,

    /// Don't pass the lock on to COMMAND: it ends with pilotman, not with the last process that COMMAND started
    #[arg(long)]
    pub(crate) close: bool,

    /// Write the events of --json to descriptor N; the last one tells whose the exit status is
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) status_fd: Option<i32>,

    #[command(flatten)]
    pub(crate) voice: Verbosity,

    /// What to run: a program and its arguments, passed on as they are, without a shell
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

#[cfg(unix)]
impl Run {
    /// With `--all`, the first word that is no option begins the command, not the name. It must follow the dashes, as
    /// its options would be taken for ours.
    fn find_command(&mut self, line: &[OsString]) -> Result<(), &'static str> {
        if self.all.is_some()
            && let Some(program) = self.name.take()
        {
            self.command.insert(0, program);
            let after_dashes = line.iter().position(|word| word == "--").map(|dashes| &line[dashes + 1..]);
            if after_dashes != Some(&self.command[..]) {
                return Err("--all stands for NAME; put -- before the command");
            }
        }
        if self.command.is_empty() { Err("there is no command to run") } else { Ok(()) }
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = exit::TABLE,
    override_usage = "pilotman elect [OPTIONS] NAME [--] COMMAND [ARG]...\n       pilotman elect --observe [--json] NAME"
)]
pub(crate) struct Elect {
    /// The name of the election
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    /// What others read about the leader, such as its address [default: the name of this machine]
    #[arg(long)]
    pub(crate) value: Option<String>,

    /// When COMMAND has ended, campaign again, until a signal ends pilotman
    #[arg(long)]
    pub(crate) restart: bool,

    /// Print each change of the leader instead of campaigning
    #[arg(long, conflicts_with_all = ["value", "restart", "command"])]
    pub(crate) observe: bool,

    /// The lease of a term, on backends with leases: how soon another process leads after the leader has died
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) lease: Option<Duration>,

    /// How long before the end of the term COMMAND is told [default: a sixth of the lease, else up to 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) grace: Option<Duration>,

    #[command(flatten)]
    pub(crate) shown: Shown,

    #[command(flatten)]
    pub(crate) voice: Verbosity,

    /// What to run: a program and its arguments, passed on as they are, without a shell
    #[arg(trailing_var_arg = true, value_name = "COMMAND", required_unless_present = "observe")]
    pub(crate) command: Vec<OsString>,
}

#[cfg(unix)]
impl Elect {
    /// The same as a command under the mutex of this name. What it leaves behind does not lead.
    pub(crate) fn as_run(&self) -> Run {
        Run {
            name: Some(self.name.clone().into()),
            all: None,
            patience: WaitOptions { retry_unreachable: self.restart, ..WaitOptions::default() },
            kind: Kind::default(),
            lease: self.lease,
            hold_at_least: None,
            hold_at_most: None,
            skip_if_held: false,
            at_least: None,
            retry_failed: false,
            on_lost: crate::run::loss::OnLost::Kill,
            grace: self.grace,
            token: true,
            close: true,
            status_fd: None,
            shown: self.shown.clone(),
            voice: self.voice,
            command: self.command.clone(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// The name of the lock
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only those that somebody holds
    #[arg(long)]
    pub(crate) held: bool,

    /// Print the physical names, which the other commands take with --physical
    #[arg(long)]
    pub(crate) physical: bool,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Show only these locks, also where the backend can't list its locks
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// Show free locks too
    #[arg(short, long)]
    pub(crate) all: bool,

    /// The pause between two requests
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "2s")]
    pub(crate) interval: Duration,

    /// Look once, print and exit
    #[arg(long)]
    pub(crate) once: bool,

    /// Print JSON: one object a line for each look
    #[arg(long)]
    pub(crate) json: bool,

    /// Show no colours, as with NO_COLOR in the environment
    #[arg(long)]
    pub(crate) no_color: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Physical {
    /// The name of the lock
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,
}

#[cfg(unix)]
#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// The name of the lock
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) patience: WaitOptions,

    #[command(flatten)]
    pub(crate) kind: Kind,

    #[command(flatten)]
    pub(crate) voice: Verbosity,
}

#[derive(Debug, Args)]
pub(crate) struct Release {
    /// The name of the lock
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) kind: Kind,

    /// Take the lock away from whoever holds it, who may go on working
    #[arg(long)]
    pub(crate) force: bool,

    /// Don't ask
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Tell only what is not as it should be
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
    /// The subcommand whose page is wanted [default: the page of pilotman itself]
    pub(crate) subcommand: Option<String>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[cfg(unix)]
    fn run(line: &[&str]) -> Result<Run, clap::Error> {
        let line = ["pilotman", "run"].iter().chain(line);
        match Cli::read(line)?.command {
            Command::Run(run) => Ok(*run),
            other => panic!("{other:?}"),
        }
    }

    #[cfg(unix)]
    #[test]
    fn what_follows_the_dashes_is_the_childs() {
        let run = run(&["-w", "2m", "x", "--", "prog", "-n", "--", "--json", ""]).unwrap();
        assert_eq!(run.command, ["prog", "-n", "--", "--json", ""]);
        assert_eq!(run.patience.wait, Some(Duration::from_secs(120)));
        assert!(!run.patience.no_wait && !run.voice.json);
    }

    #[cfg(unix)]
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
            assert!(run(&line).is_err(), "{line:?} was taken");
        }
        assert!(run(&["x", "--"]).is_err() && run(&["x"]).is_err(), "a command is needed");
    }

    #[cfg(unix)]
    #[test]
    fn dashes_are_optional_after_a_name() {
        for line in [&["-n", "x", "prog", "-n", "--", "-v"][..], &["x", "-n", "prog", "-n", "--", "-v"]] {
            let run = run(line).unwrap();
            assert_eq!((run.name.unwrap(), run.patience.no_wait, run.voice.verbose), ("x".into(), true, false));
            assert_eq!(run.command, ["prog", "-n", "--", "-v"]);
        }
        let all = run(&["--all", "a,b", "-n", "--", "prog", "-v"]).unwrap();
        assert_eq!((all.name, all.command), (None, vec!["prog".into(), "-v".into()]));
        for line in [&["--all", "a,b", "prog"][..], &["--all", "a,b", "x", "--", "prog"], &["--all", "a,b"], &["x"]] {
            assert!(run(line).is_err(), "{line:?} was accepted");
        }
    }
}
