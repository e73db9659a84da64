//! One run of a scenario: its lock, its proxy and its clients.

use std::ops::{Index, IndexMut};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use pilotman_testkit::Process;
use serde_json::Value;
use tempfile::TempDir;

use crate::backends::Server;
use crate::client::{Client, Output};
use crate::exchange::{Phase, SharedTrace, Target};
use crate::proxy::Proxy;
use crate::verdict::Verdict;

/// A step that takes longer than this hangs. It exceeds two leases, and the limit of a timed wait.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The time for a server to end the session of a closed connection.
const SESSION_END_TIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(crate) struct ClientId(usize);

pub(crate) struct Case<'a> {
    pub(crate) trace: SharedTrace,
    pub(crate) verdict: Verdict,
    command: &'a Path,
    server: &'a Server,
    lock: String,
    // Drop order matters: the clients must end before the proxy's port is free.
    clients: Vec<Client>,
    proxy: Proxy,
    directory: TempDir,
}

impl<'a> Case<'a> {
    pub(crate) fn new(command: &'a Path, server: &'a Server, target: Option<Target>) -> io::Result<Self> {
        let lock = format!("s{}", pilotman_testkit::unique());
        let verdict = Verdict::new(server.backend.has_sessions, target.as_ref().map(|target| target.1));
        let trace = SharedTrace::new(server.backend.protocol, &lock, target);
        let proxy = Proxy::start(server.port, server.tls.clone(), trace.clone())?;
        Ok(Self { trace, verdict, command, server, lock, clients: Vec::new(), proxy, directory: tempfile::tempdir()? })
    }

    fn command(&self, name: &str, url: &str, arguments: &str) -> Command {
        self.trace.lock().note(name, &format!("$ pilotman {arguments}"));
        let mut command = Command::new(self.command);
        command.env_clear().env("PILOTMAN_BACKEND", url).args(arguments.split(' ')).args(["--json", &self.lock]);
        command
    }

    fn start_at(&mut self, name: &'static str, url: &str, arguments: &str) -> io::Result<ClientId> {
        let command = self.command(name, url, arguments);
        self.clients.push(Client::start(name, command, self.directory.path(), self.trace.clone())?);
        Ok(ClientId(self.clients.len() - 1))
    }

    /// Starts the client behind the proxy.
    pub(crate) fn start_subject(&mut self, arguments: &str) -> io::Result<ClientId> {
        self.start_at("subject", &self.server.url_through(self.proxy.port, self.directory.path())?, arguments)
    }

    /// Starts a client whose connections work.
    pub(crate) fn start(&mut self, name: &'static str, arguments: &str) -> io::Result<ClientId> {
        let server = self.server;
        self.start_at(name, &server.url, arguments)
    }

    /// Returns the JSON of `pilotman status`.
    pub(crate) fn status(&self) -> io::Result<Value> {
        let log = self.directory.path().join("status");
        Process::spawn("status", self.command("status", &self.server.url, "status"), &log)?.wait_exit(STEP_TIMEOUT)?;
        let text = fs::read_to_string(log)?;
        self.trace.lock().note("status", &Vec::from_iter(text.split_whitespace()).join(" "));
        Ok(serde_json::from_str(&text)?)
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.trace.lock().phase = phase;
    }

    /// Returns whether the condition came true within `limit`.
    pub(crate) fn wait_up_to(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> io::Result<bool> {
        let start = Instant::now();
        loop {
            self.clients.iter_mut().try_for_each(Client::poll)?;
            let is_true = condition(self);
            if is_true || start.elapsed() >= limit {
                return Ok(is_true);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn pause(&mut self, time: Duration) -> io::Result<()> {
        self.wait_up_to(time, |_| false).map(drop)
    }

    pub(crate) fn wait(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> io::Result<()> {
        let is_true = self.wait_up_to(STEP_TIMEOUT, condition)?;
        is_true.then_some(()).ok_or_else(|| io::Error::other(format!("not within {STEP_TIMEOUT:?}: {what}")))
    }

    /// Waits until the client has printed `event`, started its job, or exited.
    pub(crate) fn wait_for_event(&mut self, id: ClientId, event: &str) -> io::Result<()> {
        let what = format!("the {} reports {event}", self[id].output.name);
        self.wait(&what, |case| case[id].output.has(event) || case.has_started_or_exited(id))
    }

    pub(crate) fn has_started_or_exited(&self, id: ClientId) -> bool {
        self[id].output.starts() > 0 || self[id].output.status.is_some()
    }

    /// Lets the client's job succeed, and returns the client's output after its exit.
    pub(crate) fn finish(&mut self, id: ClientId) -> io::Result<Output> {
        self[id].finish_job()?;
        self.wait_for_exit(id)
    }

    pub(crate) fn wait_for_exit(&mut self, id: ClientId) -> io::Result<Output> {
        self.wait(&format!("the {} exits", self[id].output.name), |case| case[id].output.status.is_some())?;
        Ok(self[id].output.clone())
    }

    /// Waits until late requests and closes have reached the server.
    pub(crate) fn drain(&mut self) -> io::Result<()> {
        self.wait("the connections close", |case| case.trace.lock().open_connections == 0)?;
        self.pause(SESSION_END_TIME)
    }

    /// Returns whether a client has said that it may have left the lock held.
    pub(crate) fn is_leftover_reported(&self) -> bool {
        self.clients.iter().any(|client| client.output.has("unreleased"))
    }
}

impl Index<ClientId> for Case<'_> {
    type Output = Client;

    fn index(&self, id: ClientId) -> &Client {
        &self.clients[id.0]
    }
}

impl IndexMut<ClientId> for Case<'_> {
    fn index_mut(&mut self, id: ClientId) -> &mut Client {
        &mut self.clients[id.0]
    }
}
