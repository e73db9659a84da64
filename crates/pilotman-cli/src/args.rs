//! Defines the command line.

use std::ffi::OsString;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand};
use pilotman::unstable::JobExt;
use pilotman::{Schedule, parse_duration};

use self::labels::LabelOptions;
use self::on_lost::OnLost;
use self::period::Period;
use crate::exit;

mod cron;
mod help;
mod jobs;
mod kind;
mod labels;
mod lease;
pub(crate) mod on_lost;
mod pair;
pub(crate) mod period;
pub(crate) mod slips;
pub(crate) mod zone;

pub(crate) use cron::Cron;
pub(crate) use jobs::Jobs;
pub(crate) use lease::{Acquire, Release};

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
        let (name, found) = match &mut cli.command {
            Command::Run(run) => ("run", run.complete(&line)),
            Command::Elect(elect) if !elect.observe => ("elect", check_job(&elect.name, &elect.command, &line)),
            Command::Wait(wait) => ("wait", slips::check_name(&wait.name)),
            Command::Acquire(acquire) if acquire.lease_id.is_none() => ("acquire", slips::check_name(&acquire.name)),
            _ => return Ok(cli),
        };
        found.map(|()| cli).map_err(|message| {
            let mut command = Self::command();
            command.build();
            let mut subcommand = command.find_subcommand_mut(name).map(std::mem::take).unwrap_or(command);
            subcommand.error(ErrorKind::MissingRequiredArgument, message)
        })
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
                let command = Self::command().help_template(help::MAIN).mut_subcommands(shorten);
                Err(command.try_get_matches_from(&line).err().unwrap_or(error))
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
    /// Run a crontab, each due time on one machine
    ///
    /// Start it with the same file on every machine. It stays in the foreground. After TERM or Ctrl-C it starts
    /// nothing, and exits once the running jobs have finished. A second signal is passed on to them.
    Cron(Cron),
    /// Run COMMAND while leading the election NAME
    ///
    /// One candidate leads at a time. When COMMAND ends, the leader resigns and exits with the status of COMMAND.
    Elect(Box<Elect>),
    /// Show a lock's holders and waiters, its leader, and its last run
    ///
    /// Without -s, -x, --permits or --physical, it shows each kind of lock that is in use under NAME: the mutex, the
    /// reader-writer lock and the semaphore.
    Status(Status),
    /// List the scheduled jobs, with last run and last success
    Jobs(Jobs),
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
    /// Hold a lock across several steps, and print its lease id
    ///
    /// No process stays. The mutex is held until `release --lease-id`, or until DURATION has passed. This needs Redis,
    /// Kubernetes, MongoDB, S3, a SQL database URL with scope=lease, or an Azure URL with locking=etag.
    Acquire(Acquire),
    /// End the hold of `acquire`, or break a held lock
    Release(Release),
    /// Remove the records and files of locks that are no longer used
    ///
    /// Held and awaited locks and fences always stay, and fencing tokens keep increasing. A job keeps its record for as
    /// long as its schedule, its ticks or its --at-least need it, unless it is retired.
    Prune(Prune),
    /// Check that the backend is configured safely, and suggest fixes
    ///
    /// It exits with 78 if it finds a problem or the backend refuses access, and with 69 if the backend is
    /// unreachable. Otherwise it exits with 0, even after warnings and notes.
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
    /// A mutex (neither -s nor -x) with the same name is a separate lock. While one of the two is held, `run` refuses
    /// the other.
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

    /// Write events to standard error as JSON, one per line, such as waiting, acquired, at-risk, lost, released, error
    /// and exit
    #[arg(long, conflicts_with = "verbose")]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitOptions {
    /// Try once, and exit with 75 if others hold the lock
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Wait at most this long, such as 10, 1.5s, 500ms, 2m, 1h; then exit with 75 [default: no limit]
    #[arg(short, long, visible_alias = "timeout", value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,

    /// Retry an unreachable backend until the wait ends. Use this for jobs that start at boot
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) retry_unreachable: bool,

    /// Exit with N instead of 75 when others hold the lock
    #[arg(short = 'E', long, value_name = "N")]
    pub(crate) conflict_exit_code: Option<u8>,
}

/// Parses one name of a comma-separated list. Trims the name, so that `a, b` means `a,b`.
fn parse_listed_name(name: &str) -> Result<String, !> {
    Ok(name.trim().to_owned())
}

#[derive(Debug, Default, Args)]
#[command(
    after_help = exit::table(),
    group = ArgGroup::new("record").multiple(true).conflicts_with_all(["shared", "exclusive", "permits", "all"]),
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

    /// Skip COMMAND and exit with 0 if others hold the lock. An outage is still an error. A job with a tick
    /// is skipped only once that tick has started. A job that is due by --at-least first waits one lease plus 5 s for
    /// the holder to start it
    #[arg(long, conflicts_with_all = ["conflict_exit_code"])]
    pub(crate) skip_if_held: bool,

    /// Run COMMAND at once, unless the latest due time of this cron expression has run on some machine. To wait for due
    /// times, use `pilotman cron` instead. Give the schedule that starts pilotman, such as
    /// '0 3 * * * Europe/Berlin'. The default zone is the machine's. Waits for the lock until the next due time at most,
    /// unless -w is set
    #[arg(long, value_name = "TEXT", group = "record", conflicts_with_all = ["once_per", "tick"])]
    #[arg(help_heading = "Scheduled jobs")]
    pub(crate) schedule: Option<Schedule>,

    /// With --schedule, don't start COMMAND later than this after its due time. The run is then missed (exit 75)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(requires = "schedule", conflicts_with_all = ["once_per", "tick"], help_heading = "Scheduled jobs")]
    pub(crate) start_within: Option<Duration>,

    /// Run COMMAND once in each minute, hour, day, week or month, or in a part of a day such as 15m, on all machines.
    /// Days follow TZ. Waits for one period at most, unless -w or --skip-if-held is set. For a new job, prefer
    /// --schedule
    #[arg(long, value_name = "PERIOD", group = "record", conflicts_with = "tick", help_heading = "Scheduled jobs")]
    pub(crate) once_per: Option<Period>,

    /// Run COMMAND once for this text, such as a date or a commit. A later call exits with 0 if that run succeeded
    #[arg(long, value_name = "TEXT", value_parser = parse_tick, group = "record", help_heading = "Scheduled jobs")]
    pub(crate) tick: Option<String>,

    /// Skip COMMAND if it started less than this long ago on any machine, even if it failed. Must be shorter than the
    /// schedule's period. A skip exits with 75, or with 0 if --skip-if-held is set. For a new job, prefer --schedule
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(group = "record", help_heading = "Scheduled jobs")]
    pub(crate) at_least: Option<Duration>,

    /// Let COMMAND run again for its tick, or within --at-least, if the last run did not succeed
    #[arg(long, requires = "record", help_heading = "Scheduled jobs")]
    pub(crate) retry_failed: bool,

    /// Like --retry-failed, but give up after N runs in all, on all machines together
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(requires = "record", help_heading = "Scheduled jobs")]
    pub(crate) max_attempts: Option<u32>,

    /// Run COMMAND even if its tick has already run, or within --at-least. It still takes the lock
    #[arg(long, requires = "record", help_heading = "Scheduled jobs")]
    pub(crate) force: bool,

    /// Keep the lock at least this long, even if COMMAND ends sooner. To run a job only once, prefer --schedule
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

    /// The variables that a crontab sets for COMMAND.
    #[arg(skip)]
    pub(crate) variables: Vec<(String, String)>,
}

fn words_after_dashes(line: &[OsString]) -> Option<&[OsString]> {
    line.iter().position(|word| word == "--").map(|dashes| &line[dashes + 1..])
}

/// Fails if the name or the command is missing, or if the name has a slip.
fn check_job(name: &str, command: &[OsString], line: &[OsString]) -> Result<(), String> {
    let has_name_after_dashes = words_after_dashes(line).is_some_and(|words| words.len() > command.len());
    // With an empty variable, `run $NAME -- nice ./job` would take the lock `nice`. Only `-name` needs that place.
    if has_name_after_dashes && (command.is_empty() || !name.starts_with('-')) {
        return Err("the name is missing; put one before --, as in `nightly -- ./backup.sh`".into());
    }
    if command.is_empty() {
        return Err("give both a name and a command, as in `nightly -- ./backup.sh`".into());
    }
    slips::check_name(name)
}

fn parse_tick(tick: &str) -> Result<String, String> {
    pilotman::Job::check_tick(tick).map_err(|error| error.to_string())?;
    slips::check_tick(tick)?;
    Ok(tick.to_owned())
}

impl Run {
    /// Returns whether the backend keeps a record of this job's runs.
    pub(crate) fn has_record(&self) -> bool {
        self.has_tick() || self.at_least.is_some()
    }

    pub(crate) fn has_tick(&self) -> bool {
        self.schedule.is_some() || self.once_per.is_some() || self.tick.is_some()
    }

    /// With `--all` there is no NAME, so clap has stored the command's first word in `name`. This moves that word to
    /// `command`. With `--all`, the command must also follow `--`, or clap would mistake its options for pilotman's.
    /// Fails if that `--` is missing, or as [`check_job`] does.
    fn complete(&mut self, line: &[OsString]) -> Result<(), String> {
        if self.all.is_some()
            && let Some(program) = self.name.take()
        {
            self.command.insert(0, program);
            if words_after_dashes(line) != Some(&self.command[..]) {
                return Err("--all replaces NAME; put -- before the command".into());
            }
        }
        if self.all.is_some() && self.command.is_empty() {
            return Err("no command was given".into());
        }
        check_job(&self.name.as_deref().unwrap_or_default().to_string_lossy(), &self.command, line)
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

    /// Keep waiting while the backend is unreachable, instead of exiting with 69
    #[arg(long)]
    pub(crate) retry_unreachable: bool,

    /// Campaign again after COMMAND ends, until a signal ends pilotman. Implies --retry-unreachable
    #[arg(long)]
    pub(crate) restart: bool,

    /// Print each leader change instead of campaigning
    #[arg(long, conflicts_with_all = ["value", "retry_unreachable", "restart", "command"])]
    pub(crate) observe: bool,

    /// The leader's lease, on backends with leases. A dead leader is replaced once its lease has run out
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
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

impl Elect {
    /// Returns the equivalent `run` options. Background processes that outlive the command don't inherit the lock.
    pub(crate) fn as_run(&self) -> Run {
        Run {
            name: Some(self.name.clone().into()),
            wait_options: WaitOptions {
                retry_unreachable: self.retry_unreachable || self.restart,
                ..WaitOptions::default()
            },
            lease: self.lease,
            grace: self.grace,
            token: true,
            close: true,
            label_options: self.label_options.clone(),
            verbosity: self.verbosity,
            command: self.command.clone(),
            ..Run::default()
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
pub(crate) struct Prune {
    /// Remove what was last used this long ago, such as 90d. A job keeps its record while it needs that for its
    /// ticks, its schedule or its --at-least
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    pub(crate) older_than: Duration,

    /// Only list what would be removed
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Don't ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,

    /// Print only the total
    #[arg(short, long, conflicts_with = "json")]
    pub(crate) quiet: bool,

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
mod tests;
