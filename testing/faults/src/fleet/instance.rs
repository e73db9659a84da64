//! One process of `pilotman cron`, with its network and its log.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, Result, ensure};
use pilotman_testkit::Process;
use pilotman_testkit::proxy::{Flow, Proxy};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::history::{EVENTS, Tail, append, now};
use super::servers::Servers;

const LOG_INTERVAL: Duration = Duration::from_millis(50);
/// Enough for the longest job, the record of its end, and the release.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Instance {
    pub(super) name: String,
    process: Process,
    /// One for each server.
    pub(super) proxies: Vec<Proxy>,
    follower: JoinHandle<Result<()>>,
    /// Dropping it ends the follower.
    following: Sender<()>,
}

impl Instance {
    pub(super) fn start(name: String, program: &Path, servers: &Servers, directory: &Path) -> Result<Self> {
        let proxies = servers.ports().into_iter().map(Proxy::in_front_of).collect::<io::Result<Vec<_>>>()?;
        for proxy in &proxies {
            proxy.poll_slowly();
        }
        let ports: Vec<_> = proxies.iter().map(Proxy::port).collect();

        let mut command = Command::new(program);
        command.args(["cron", "--json", "crontab"]).current_dir(directory);
        // The caller's variables could change the default settings.
        command.env_clear().env("PATH", env::var_os("PATH").context("PATH is not set")?);
        command.env("PILOTMAN_BACKEND", servers.url(&ports)).env("INSTANCE", &name);
        let process = Process::spawn(&name, command, &directory.join(format!("{name}.log")))?;

        let mut log = Tail::open(process.log())?;
        let (following, ended) = mpsc::channel();
        let (events, instance) = (directory.join(EVENTS), name.clone());
        let follower = thread::spawn(move || {
            loop {
                let is_last = ended.recv_timeout(LOG_INTERVAL) != Err(RecvTimeoutError::Timeout);
                for line in log.new_lines()? {
                    append(&events, &stamped(&line, &instance))?;
                }
                if is_last {
                    return Ok(());
                }
            }
        });
        Ok(Self { name, process, proxies, follower, following })
    }

    pub(super) fn set_flow(&self, requests: Flow, replies: Flow) {
        for proxy in &self.proxies {
            proxy.requests(requests);
            proxy.replies(replies);
        }
    }

    /// Sends TERM to the scheduler, and not to its jobs.
    pub(super) fn ask_to_stop(&mut self) -> Result<()> {
        ensure!(self.process.exit_status()?.is_none(), "{} has exited by itself", self.name);
        let pid = Pid::from_raw(self.process.id().try_into()?).context("a process has the id 0")?;
        Ok(kill_process(pid, Signal::TERM)?)
    }

    pub(super) fn await_exit(mut self) -> Result<()> {
        let status = self.process.wait_exit(STOP_TIMEOUT)?;
        drop(self.following);
        self.follower.join().expect("a follower doesn't panic")?;
        ensure!(status.success(), "{} has ended with {status}", self.name);
        Ok(())
    }
}

/// Adds the time and the instance, which the log doesn't have.
fn stamped(line: &str, instance: &str) -> Value {
    let event = serde_json::from_str(line).ok().filter(Value::is_object);
    let mut event = event.unwrap_or_else(|| json!({ "event": "output", "message": line }));
    event["at"] = json!(now());
    event["instance"] = json!(instance);
    event
}
