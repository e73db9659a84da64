//! The crontab of a fleet.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The `--at-most` of the jobs that overrun, in seconds.
pub(super) const AT_MOST: f64 = 10.0;
/// Their `--grace`.
pub(super) const GRACE: f64 = 5.0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    Retries,
    SkipsIfHeld,
    Overruns,
}

pub(super) struct Job {
    pub(super) name: &'static str,
    /// The seconds between two due times. It divides a minute.
    pub(super) period: u64,
    pub(super) kind: Kind,
    line: &'static str,
}

pub(super) const JOBS: &[Job] = &[
    Job { name: "quick", period: 3, kind: Kind::Plain, line: "./work.sh 0" },
    Job { name: "retry", period: 30, kind: Kind::Retries, line: "./work.sh 2 first && ./work.sh 1.7" },
    Job { name: "skip", period: 10, kind: Kind::SkipsIfHeld, line: "./work.sh 1.4" },
    Job { name: "long", period: 5, kind: Kind::Plain, line: "./work.sh 17" },
    Job { name: "overrun", period: 20, kind: Kind::Overruns, line: "./work.sh 20" },
    Job { name: "stubborn", period: 30, kind: Kind::Overruns, line: "./work.sh 20 stubborn && ./work.sh 0" },
];

/// Writes the files `crontab` and `work.sh`.
pub(super) fn install(directory: &Path) -> io::Result<()> {
    let script = directory.join("work.sh");
    fs::write(&script, include_str!("work.sh"))?;
    fs::set_permissions(script, Permissions::from_mode(0o755))?;

    let mut crontab = String::from("CRON_TZ=UTC\n");
    for Job { name, period, kind, line } in JOBS {
        let options = match kind {
            Kind::Plain => "",
            Kind::Retries => " --retry-failed",
            Kind::SkipsIfHeld => " --skip-if-held",
            Kind::Overruns => &format!(" --at-most {AT_MOST}s --grace {GRACE}s"),
        };
        crontab += &format!("# pilotman: {name}{options}\n*/{period} * * * * * * {line}\n");
    }
    fs::write(directory.join("crontab"), crontab)
}
