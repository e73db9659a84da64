//! One process of the command, as its user sees it: its events, its job and its exit status.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, ExitStatus};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use pilotman_testkit::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::exchange::SharedTrace;

/// The job reports its start itself, and runs until it reads a line from the pipe in `$0`.
const JOB: &str = r#"echo '{"event":"job-started"}'; read line < "$0""#;

/// What a client has printed, and how it has ended.
#[derive(Clone, Default)]
pub(crate) struct Output {
    pub(crate) name: &'static str,
    pub(crate) events: Vec<Value>,
    pub(crate) status: Option<ExitStatus>,
}

impl Output {
    fn count(&self, event: &str) -> usize {
        self.events.iter().filter(|line| line["event"] == event).count()
    }

    pub(crate) fn has(&self, event: &str) -> bool {
        self.count(event) > 0
    }

    pub(crate) fn starts(&self) -> usize {
        self.count("job-started")
    }

    pub(crate) fn code(&self) -> Option<i32> {
        self.status?.code()
    }

    pub(crate) fn reports_rival(&self) -> bool {
        ["waiting", "not-acquired", "skipped", "missed"].into_iter().any(|event| self.has(event))
    }

    pub(crate) fn ends_in_error(&self) -> bool {
        self.code() == Some(69) && self.has("error") || self.code() == Some(76)
    }
}

pub(crate) struct Client {
    pub(crate) output: Output,
    process: Process,
    log: BufReader<File>,
    partial_line: String,
    pipe: File,
    trace: SharedTrace,
}

impl Client {
    /// Adds the job to `command`, and starts it.
    pub(crate) fn start(
        name: &'static str,
        mut command: Command,
        directory: &Path,
        trace: SharedTrace,
    ) -> io::Result<Self> {
        let (log, pipe) = (directory.join(name), directory.join(format!("{name}.pipe")));
        mkfifo(&pipe, Mode::S_IRUSR | Mode::S_IWUSR)?;
        command.args(["--", "/bin/sh", "-c", JOB]).arg(&pipe);
        Ok(Self {
            output: Output { name, ..Output::default() },
            // Opening both ends doesn't block, and keeps a line until the job reads it.
            pipe: File::options().read(true).write(true).open(pipe)?,
            process: Process::spawn(name, command, &log)?,
            log: BufReader::new(File::open(log)?),
            partial_line: String::new(),
            trace,
        })
    }

    /// Brings the output up to date.
    pub(crate) fn poll(&mut self) -> io::Result<()> {
        if self.output.status.is_some() {
            return Ok(());
        }
        self.output.status = self.process.exit_status()?;
        while self.log.read_line(&mut self.partial_line)? > 0 && self.partial_line.ends_with('\n') {
            let line = std::mem::take(&mut self.partial_line);
            self.trace.lock().note(self.output.name, line.trim_end());
            self.output.events.push(serde_json::from_str(&line).unwrap_or(Value::String(line)));
        }
        Ok(())
    }

    /// Lets the job succeed, now or as soon as it starts.
    pub(crate) fn finish_job(&mut self) -> io::Result<()> {
        self.pipe.write_all(b"\n")
    }

    pub(crate) fn terminate(&self) -> io::Result<()> {
        // Once the process is reaped, its id may belong to another.
        let id = Pid::from_raw(self.process.id().cast_signed()).filter(|_| self.output.status.is_none());
        Ok(id.map_or(Ok(()), |id| kill_process(id, Signal::TERM))?)
    }
}
