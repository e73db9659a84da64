//! `pilotman man`: generates manual pages from the clap definitions.

use clap::CommandFactory;

use crate::args::{Cli, Man};
use crate::exit::{Ending, Failure, NOTE, STATUSES};
use crate::output::print;

/// The revision date of the manual pages.
const REVISED: &str = "2026-12-29";

const EXAMPLES: &str = "\
Run a job, first waiting for any other run of it to finish:
    pilotman run nightly ./backup.sh --full
Run it once for each due time, however many machines start it. Each job needs its own name:
    pilotman run --schedule '0 3 * * * UTC' --at-most 2h nightly ./backup.sh
Exit with 1 if its last due run has failed or has never started:
    pilotman jobs --check nightly
Wait at most ten minutes, then exit with 75:
    pilotman run -w 10m nightly ./backup.sh
Run a shell pipeline, at most four at a time:
    pilotman run --permits 4 smtp sh -c './render | ./send'
Share the lock between machines:
    pilotman --backend redis://10.0.0.5 run nightly ./backup.sh
Show who holds a lock:
    pilotman status nightly";

const ENVIRONMENT: &str = "\
PILOTMAN_BACKEND
    The URL of the backend, unless --backend is given.
PILOTMAN_ALLOW
    The unsafe setups to accept, such as eviction, in addition to those in the URL option allow.
PILOTMAN_NAME, PILOTMAN_OWNER, PILOTMAN_TOKEN, PILOTMAN_BACKEND_KIND
    Set for the job: the lock's name, the id of this hold, its fencing token if it has one, and the kind of
    backend.
PILOTMAN_TICK
    Set for a job of cron, or with --schedule, --once-per or --tick: the name of this run.
TZ
    The time zone of --once-per. --schedule uses the zone in its text, or the machine's.
PILOTMAN_HELD, PILOTMAN_BACKEND_CHOSEN, PILOTMAN_BACKEND_WITHHELD
    Set for the job. Nested calls of pilotman read them.";

const FILES: &str = "\
~/.local/state/pilotman/locks
    The default lock directory. The home directory comes from the user database, not from HOME.
/var/tmp/pilotman-UID
    The default lock directory for users without a home directory.";

pub(crate) fn man(args: &Man) -> Result<Ending, Failure> {
    let mut root_command = Cli::command();
    root_command.build();
    let command = match &args.subcommand {
        None => root_command,
        Some(name) => {
            let unknown = || Failure::usage(format!("unknown subcommand '{name}'"));
            let page = format!("pilotman-{name}");
            root_command.find_subcommand(name).ok_or_else(unknown)?.clone().display_name(page)
        }
    };
    // Move the exit status table from `after_help` to its own section; otherwise roff joins its rows into one
    // paragraph.
    let has_statuses = command.get_after_help().is_some();
    let mut page = Vec::new();
    clap_mangen::Man::new(command.after_help(None))
        .date(REVISED)
        .render(&mut page)
        .map_err(|error| Failure::internal("can't render the manual page", error))?;
    let mut page = String::from_utf8_lossy(&page).into_owned();
    if has_statuses {
        let rows: Vec<_> = STATUSES.iter().map(|(status, meaning)| format!("{status}\n {meaning}\n")).collect();
        page += &section("EXIT STATUS", &(rows.concat() + NOTE));
    }
    if args.subcommand.as_deref().is_none_or(|name| name == "run") {
        page += &section("EXAMPLES", EXAMPLES);
    }
    print(&(page + &section("ENVIRONMENT", ENVIRONMENT) + &section("FILES", FILES)))?;
    Ok(Ending::Success)
}

/// Formats a section of a manual page. Indented lines explain the line before them.
fn section(title: &str, text: &str) -> String {
    let mut page = format!(".SH {title}\n");
    for line in text.lines() {
        if !line.starts_with(' ') {
            page += ".TP\n";
        }
        // Stop roff from substituting typographic characters, so that users can copy the examples.
        let line = line.trim_start().replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq");
        page += &(line.replace('~', "\\(ti") + "\n");
    }
    page
}
