//! A client's machine: its link, its resolver, and the commands that run on it.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use pilotman_testkit::Process;
use tempfile::TempDir;

use super::dns::NameServer;
use super::namespace::{Link, Namespace};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Keeps dozens of commands from logging in at once.
const START_INTERVAL: Duration = Duration::from_millis(250);
/// Only a failing case waits this long.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The length of a job that outlasts its case, in seconds.
pub(super) const ENDLESS: u64 = 150;

const MOUNT_AND_RUN: &str =
    r#"mount --bind resolv.conf /etc/resolv.conf && mount --bind nsswitch.conf /etc/nsswitch.conf && exec "$@""#;
/// Leaves the files `started` and `terminated`, whose times the cases compare.
const JOB: &str = r#"trap ': >terminated; exit 1' TERM; : >started; sleep "$0" & wait"#;

/// What all machines share.
pub(super) struct Network {
    namespace: Namespace,
    program: PathBuf,
    start_gate: Mutex<()>,
}

impl Network {
    pub(super) fn set_up(program: PathBuf) -> Result<Self> {
        Ok(Self { namespace: Namespace::set_up()?, program, start_gate: Mutex::default() })
    }

    /// Returns a machine that reaches the servers of this URL by a name.
    pub(super) fn machine(&self, url: &str) -> Result<Machine<'_>> {
        self.machine_with_dns_delay(url, Duration::ZERO)
    }

    pub(super) fn machine_with_dns_delay(&self, url: &str, delay: Duration) -> Result<Machine<'_>> {
        let link = self.namespace.link();
        Ok(Machine {
            network: self,
            url: url.replace("127.0.0.1", "locks.test"),
            lock: format!("lock-{}", link.address.to_bits()),
            name_server: NameServer::start(link.address, delay)?,
            resolvers: vec![link.address],
            link,
        })
    }
}

pub(super) struct Machine<'a> {
    network: &'a Network,
    url: String,
    name_server: NameServer,
    pub(super) link: Link<'a>,
    /// The name of its lock or job. At first, no other machine has the same.
    pub(super) lock: String,
    /// The name servers in its `resolv.conf`.
    pub(super) resolvers: Vec<Ipv4Addr>,
}

impl Machine<'_> {
    /// Makes the name lead to the server on this port, for this machine only.
    pub(super) fn move_name_to(&self, port: u16) -> Result<()> {
        self.name_server.move_to(self.link.to_port(port)?.address);
        Ok(())
    }

    /// Starts `run` or `elect` with a job that takes this long.
    pub(super) fn job(&self, arguments: &[&str], seconds: u64) -> Result<Client> {
        self.start(&[arguments, &[&self.lock, "--", "sh", "-c", JOB, &seconds.to_string()]].concat())
    }

    /// Starts `cron` with a job that adds its tick to the file `started` every second.
    pub(super) fn cron(&self) -> Result<Client> {
        let directory = TempDir::with_prefix("pilotman-network-")?;
        let line = r#"* * * * * * * echo "$PILOTMAN_TICK" >>started"#;
        fs::write(directory.path().join("crontab"), format!("CRON_TZ=UTC\n# pilotman: {}\n{line}\n", self.lock))?;
        self.start_in(directory, &["cron", "--verbose", "crontab"])
    }

    pub(super) fn start(&self, arguments: &[&str]) -> Result<Client> {
        self.start_in(TempDir::with_prefix("pilotman-network-")?, arguments)
    }

    fn start_in(&self, directory: TempDir, arguments: &[&str]) -> Result<Client> {
        let resolvers: String = self.resolvers.iter().map(|address| format!("nameserver {address}\n")).collect();
        // Without `search`, libc would also try the domain of the host's name.
        fs::write(directory.path().join("resolv.conf"), resolvers + "search .\n")?;
        fs::write(directory.path().join("nsswitch.conf"), "hosts: dns\n")?;

        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", MOUNT_AND_RUN, "sh"]).arg(&self.network.program).args(arguments);
        // The caller's variables could change the default settings.
        command.env_clear().env("PATH", env::var_os("PATH").context("PATH is not set")?);
        command.env("PILOTMAN_BACKEND", &self.url).current_dir(&directory);

        let _turn = self.network.start_gate.lock().expect("a start doesn't panic");
        sleep(START_INTERVAL);
        let process = Process::spawn("pilotman", command, &directory.path().join("log"))?;
        Ok(Client { process, directory })
    }
}

/// One process of `pilotman`. Dropping the value kills it.
pub(super) struct Client {
    process: Process,
    directory: TempDir,
}

impl Client {
    pub(super) fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.process.log())?)
    }

    /// Returns the ticks that `cron` has run.
    pub(super) fn ticks(&self) -> Result<Vec<String>> {
        let path = self.directory.path().join("started");
        let text = if path.exists() { fs::read_to_string(path)? } else { String::new() };
        Ok(text.lines().map(str::to_owned).collect())
    }

    pub(super) fn has_started(&self) -> bool {
        self.directory.path().join("started").exists()
    }

    /// Waits until the job has started, and returns when that was.
    pub(super) fn await_start(&mut self) -> Result<SystemTime> {
        self.await_file("started")
    }

    /// Waits until the job has got TERM, and returns when that was.
    pub(super) fn await_term(&mut self) -> Result<SystemTime> {
        self.await_file("terminated")
    }

    fn await_file(&mut self, name: &str) -> Result<SystemTime> {
        let path = self.directory.path().join(name);
        self.wait_until(&format!("the job is {name}"), |_| Ok(path.exists()))?;
        Ok(path.metadata()?.modified()?)
    }

    pub(super) fn await_log(&mut self, text: &str) -> Result<()> {
        self.wait_until(&format!("the log says {text:?}"), |client| Ok(client.log()?.contains(text)))
    }

    /// Returns the exit code, which must be one of these.
    pub(super) fn await_exit(&mut self, expected: &[i32]) -> Result<i32> {
        self.wait_until("pilotman exits", |client| Ok(client.process.exit_status()?.is_some()))?;
        let status = self.process.wait_exit(Duration::ZERO)?;
        let log = self.log()?;
        status.code().filter(|code| expected.contains(code)).with_context(|| format!("unexpected {status}\n{log}"))
    }

    pub(super) fn wait_until(&mut self, what: &str, condition: impl Fn(&mut Self) -> Result<bool>) -> Result<()> {
        let start = Instant::now();
        loop {
            // This comes first, because the process may meet the condition just before it exits.
            let is_running = self.process.exit_status()?.is_none();
            if condition(self)? {
                return Ok(());
            }
            ensure!(is_running, "expected that {what}, but pilotman has exited\n{}", self.log()?);
            ensure!(start.elapsed() < TIMEOUT, "expected that {what} within {TIMEOUT:?}\n{}", self.log()?);
            sleep(POLL_INTERVAL);
        }
    }
}
