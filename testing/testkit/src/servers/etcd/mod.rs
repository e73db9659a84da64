//! Starts etcd, as one member or as a cluster.

mod partition;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use self::partition::{Partition, Peer};
use super::{Scratch, ServerKind, Started, port};
use crate::certificates::Certificates;
use crate::needs::{Package, Program};
use crate::process::{self, Process};
use crate::{net, servers};

/// The password of the user `root`, after [`EtcdCluster::require_login`].
pub const ROOT_PASSWORD: &str = "root-secret";

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// A single member has nobody to disagree with, so it needn't wait a second before it elects itself.
const QUICK_ELECTION: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=100"];

pub(super) const ETCD: Program = Program { command: "etcd", package: Package::Debian("etcd-server"), also_in: &[] };
const ETCDCTL: Program = Program { command: "etcdctl", package: Package::Debian("etcd-client"), also_in: &[] };

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "etcd",
    about: "etcd, one member",
    programs: &[ETCD, ETCDCTL],
    start: |scratch| start_shared(scratch, 1),
};

pub(super) const CLUSTER: ServerKind = ServerKind {
    name: "etcd-cluster",
    about: "etcd, three members",
    programs: &[ETCD, ETCDCTL],
    start: |scratch| start_shared(scratch, 3),
};

fn start_shared(scratch: &Scratch, size: usize) -> io::Result<Started> {
    let (processes, ports) = start_plain(&scratch.program(&ETCD)?, scratch.path(), size)?;
    Ok(Started { urls: vec![format!("etcd://{}", hosts(&ports))], processes })
}

/// Starts members that reach each other directly. Returns their processes and their ports for clients.
pub(super) fn start_plain(program: &Path, directory: &Path, size: usize) -> io::Result<(Vec<Process>, Vec<u16>)> {
    let setup = Setup { program, directory, size, flags: &[], scheme: "http", has_proxies: false };
    Ok(setup.start()?.into_iter().map(|member| (member.process, member.port)).unzip())
}

/// Returns `etcdctl` for the members on these ports, without TLS and without a login.
///
/// # Errors
///
/// Fails if it is not installed.
pub fn etcdctl(ports: &[u16]) -> io::Result<Command> {
    let mut command = Command::new(servers::program(&ETCDCTL)?);
    // It takes its options from the environment too, and refuses one that it gets twice.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.arg(format!("--endpoints={}", hosts(ports))).args(["--dial-timeout=20s", "--command-timeout=20s"]);
    Ok(command)
}

fn hosts(ports: &[u16]) -> String {
    Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",")
}

/// A cluster that a test owns. Dropping it stops the members, which are numbered from 0.
#[derive(Debug)]
pub struct EtcdCluster {
    // Drop order matters: the processes must exit before their directory is removed.
    members: Vec<Member>,
    certificates: Option<Certificates>,
    requires_login: bool,
    _temp_dir: Arc<TempDir>,
}

impl EtcdCluster {
    /// Starts `size` members with these further flags. Several members keep etcd's election timeout of one second.
    ///
    /// # Errors
    ///
    /// Fails if etcd is not installed or doesn't start. The error contains the end of its log.
    pub fn start(size: usize, flags: &[&str]) -> io::Result<Self> {
        Self::launch(servers::temp_dir("etcd")?, size, flags, None)
    }

    /// Starts one member that serves clients only over TLS, with new [certificates](Self::certificates).
    ///
    /// # Errors
    ///
    /// Fails if etcd is not installed or doesn't start.
    pub fn start_tls(requires_client_certificate: bool) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("etcd")?;
        let files = Certificates::make(temp_dir.path())?;
        let flag = |name: &str, file: &Path| format!("--{name}={}", file.display());
        let (certificate, key) = (flag("cert-file", &files.server), flag("key-file", &files.server_key));
        let authority = flag("trusted-ca-file", &files.ca);
        // The gateway would connect with the server's certificate, which is no client's.
        let mut flags = vec![&*certificate, &*key, "--enable-grpc-gateway=false"];
        if requires_client_certificate {
            flags.extend(["--client-cert-auth", &*authority]);
        }
        Self::launch(temp_dir, 1, &flags, Some(files))
    }

    fn launch(temp_dir: Arc<TempDir>, size: usize, flags: &[&str], files: Option<Certificates>) -> io::Result<Self> {
        let (program, scheme) = (&servers::program(&ETCD)?, if files.is_some() { "https" } else { "http" });
        let setup = Setup { program, directory: temp_dir.path(), size, flags, scheme, has_proxies: size > 1 };
        Ok(Self { members: setup.start()?, certificates: files, requires_login: false, _temp_dir: temp_dir })
    }

    /// Returns each member's port for clients, on 127.0.0.1.
    pub fn ports(&self) -> Vec<u16> {
        self.members.iter().map(|member| member.port).collect()
    }

    /// Returns the URL of all members, without a prefix, a login or options.
    pub fn url(&self) -> String {
        self.url_of(&Vec::from_iter(0..self.members.len()))
    }

    /// Returns the URL of these members, in this order.
    pub fn url_of(&self, members: &[usize]) -> String {
        let scheme = if self.certificates.is_some() { "etcds" } else { "etcd" };
        format!("{scheme}://{}", hosts(&self.ports_of(members)))
    }

    fn ports_of(&self, members: &[usize]) -> Vec<u16> {
        members.iter().map(|member| self.members[*member].port).collect()
    }

    /// Returns the files of a cluster that [`Self::start_tls`] has started.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_ref()
    }

    /// Returns an administrator's `etcdctl`, for the members that are not killed, frozen or cut off.
    ///
    /// # Errors
    ///
    /// Fails if it is not installed.
    pub fn etcdctl(&self) -> io::Result<Command> {
        let mut command = etcdctl(&self.ports_of(&self.healthy()))?;
        if let Some(files) = &self.certificates {
            command.arg("--cacert").arg(&files.ca).arg("--cert").arg(&files.client).arg("--key").arg(&files.client_key);
        }
        if self.requires_login {
            command.arg(format!("--user=root:{ROOT_PASSWORD}"));
        }
        Ok(command)
    }

    /// Runs [`Self::etcdctl`] with these arguments, and returns its output.
    ///
    /// # Errors
    ///
    /// Fails if the command fails. The error contains its output.
    pub fn run(&self, arguments: &[&str]) -> io::Result<String> {
        process::output(self.etcdctl()?.args(arguments))
    }

    /// Turns authentication on, with the user `root` and one other. That user has a role of the same name, which may
    /// read and write the keys that start with `prefix`.
    ///
    /// # Errors
    ///
    /// Fails if the cluster refuses.
    pub fn require_login(&mut self, user: &str, password: &str, prefix: &str) -> io::Result<()> {
        for (user, password) in [("root", ROOT_PASSWORD), (user, password)] {
            self.run(&["user", "add", &format!("{user}:{password}")])?;
            self.run(&["role", "add", user])?;
            self.run(&["user", "grant-role", user, user])?;
        }
        self.run(&["role", "grant-permission", user, "--prefix", "readwrite", prefix])?;
        self.run(&["auth", "enable"])?;
        self.requires_login = true;
        Ok(())
    }

    /// Waits until the members that are not killed, frozen or cut off have a leader among them, and returns it.
    ///
    /// # Errors
    ///
    /// Fails if they have none after a minute.
    pub fn leader(&self) -> io::Result<usize> {
        let start = Instant::now();
        loop {
            // Each line has an address, an id, a version, a size, "is leader", "is learner", the term, and more.
            let status = self.run(&["endpoint", "status"])?;
            let rows = Vec::from_iter(status.lines().map(|line| Vec::from_iter(line.split(", "))));
            // A deposed leader that hasn't noticed yet is in an older term.
            let is_one_term = rows.iter().all(|row| row.get(6) == rows[0].get(6));
            let leader = rows.iter().find(|row| is_one_term && row.get(4) == Some(&"true"));
            let find = |row: &Vec<&str>| self.members.iter().position(|member| hosts(&[member.port]) == row[0]);
            if let Some(leader) = leader.and_then(find) {
                return Ok(leader);
            }
            if start.elapsed() > STARTUP_TIMEOUT {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("etcd has no leader:\n{status}")));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Makes the leader step down in favour of `member`, and waits until that one leads.
    ///
    /// # Errors
    ///
    /// Fails if `member` is killed, frozen or cut off, or if the leader refuses.
    pub fn move_leader(&self, member: usize) -> io::Result<()> {
        let status = self.run(&["endpoint", "status"])?;
        let address = format!("{}, ", hosts(&[self.members[member].port]));
        let id = status.lines().find_map(|line| line.strip_prefix(&address)?.split(", ").next());
        let id = id.ok_or_else(|| io::Error::other(format!("member {member} has no status:\n{status}")))?;
        self.run(&["move-leader", id]).map(drop)
    }

    /// Returns a member's log.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be read.
    pub fn log(&self, member: usize) -> io::Result<String> {
        fs::read_to_string(&self.members[member].launcher.log)
    }

    fn healthy(&self) -> Vec<usize> {
        let is_healthy =
            |member: &Member| member.state == State::Running && !member.peer.as_ref().is_some_and(Peer::is_cut_off);
        (0..self.members.len()).filter(|index| is_healthy(&self.members[*index])).collect()
    }

    /// Kills a member.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn kill(&mut self, member: usize) -> io::Result<()> {
        self.members[member].state = State::Killed;
        self.members[member].process.kill().map(drop)
    }

    /// Freezes a member until [`Self::thaw`].
    ///
    /// # Errors
    ///
    /// Fails if it has exited.
    pub fn freeze(&mut self, member: usize) -> io::Result<()> {
        self.members[member].state = State::Frozen;
        self.members[member].process.freeze()
    }

    /// Resumes a frozen member.
    ///
    /// # Errors
    ///
    /// Fails if it has exited.
    pub fn thaw(&mut self, member: usize) -> io::Result<()> {
        self.members[member].state = State::Running;
        self.members[member].process.thaw()
    }

    /// Kills a member if it runs, and starts it again with its ports and its data. Waits until it serves clients,
    /// unless it has no majority for that.
    ///
    /// # Errors
    ///
    /// Fails if it doesn't start.
    pub fn restart(&mut self, member: usize) -> io::Result<()> {
        self.kill(member)?;
        self.members[member].state = State::Running;
        let healthy = self.healthy();
        let has_majority = healthy.contains(&member) && healthy.len() * 2 > self.members.len();
        let member = &mut self.members[member];
        port::start_on_same(|| {
            member.process = member.launcher.spawn()?;
            if has_majority {
                member.wait_until_serving()
            } else {
                member.process.wait_ready(STARTUP_TIMEOUT, || net::is_listening(member.port))
            }
        })
    }

    /// Stops all Raft messages between a member and its peers, until [`Self::rejoin`]. Clients still reach it.
    ///
    /// A follower can still forward keep-alives until it gives up on its leader, because those don't name their sender.
    /// Does nothing to a single member.
    pub fn cut_off(&self, member: usize) {
        self.members[member].peer.iter().for_each(|peer| peer.set_cut_off(true));
    }

    /// Lets a member that was cut off reach its peers again.
    pub fn rejoin(&self, member: usize) {
        self.members[member].peer.iter().for_each(|peer| peer.set_cut_off(false));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Frozen,
    Killed,
}

#[derive(Debug)]
struct Member {
    process: Process,
    launcher: Launcher,
    port: u16,
    state: State,
    peer: Option<Peer>,
}

impl Member {
    fn wait_until_serving(&mut self) -> io::Result<()> {
        // Unlike a request, this needs no process, certificate or login.
        let log = &self.launcher.log;
        let is_ready = || fs::read_to_string(log).is_ok_and(|log| log.contains("ready to serve client requests"));
        self.process.wait_ready(STARTUP_TIMEOUT, is_ready)
    }
}

/// The command line of one member.
#[derive(Debug)]
struct Launcher {
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
}

impl Launcher {
    fn spawn(&self) -> io::Result<Process> {
        let mut command = Command::new(&self.program);
        command.env_clear().args(&self.arguments);
        Process::spawn("etcd", command, &self.log)
    }
}

struct Setup<'a> {
    program: &'a Path,
    directory: &'a Path,
    size: usize,
    flags: &'a [&'a str],
    scheme: &'a str,
    /// Whether the members reach each other through proxies, so that one can be cut off.
    has_proxies: bool,
}

impl Setup<'_> {
    fn start(&self) -> io::Result<Vec<Member>> {
        Ok(port::start_on_free(|first_port| self.try_start(first_port))?.0)
    }

    fn try_start(&self, first_port: u16) -> io::Result<Vec<Member>> {
        let ports = [vec![first_port], net::free_ports(2 * self.size - 1)?].concat();
        let (client_ports, peer_ports) = ports.split_at(self.size);
        let partition = Partition::default();
        let proxy = |port: &u16| self.has_proxies.then(|| partition.proxy(*port)).transpose();
        let proxies = peer_ports.iter().map(proxy).collect::<io::Result<Vec<_>>>()?;
        let advertised = proxies.iter().zip(peer_ports).map(|(proxy, port)| proxy.as_ref().map_or(*port, Peer::port));
        let peers = Vec::from_iter(advertised.map(|port| format!("http://127.0.0.1:{port}")));
        let cluster = Vec::from_iter(peers.iter().enumerate().map(|(index, url)| format!("m{index}={url}"))).join(",");

        let mut members = Vec::new();
        for (index, peer) in proxies.into_iter().enumerate() {
            let port = client_ports[index];
            let clients = format!("{}://127.0.0.1:{port}", self.scheme);
            let mut arguments = vec![
                format!("--name=m{index}"),
                format!("--data-dir={}", self.directory.join(format!("etcd-{port}")).display()),
                format!("--listen-client-urls={clients}"),
                format!("--advertise-client-urls={clients}"),
                format!("--listen-peer-urls=http://127.0.0.1:{}", peer_ports[index]),
                format!("--initial-advertise-peer-urls={}", peers[index]),
                format!("--initial-cluster={cluster}"),
            ];
            let timing: &[&str] = if self.size == 1 { &QUICK_ELECTION } else { &[] };
            arguments.extend(timing.iter().chain(self.flags).map(ToString::to_string));
            let log = self.directory.join(format!("etcd-{index}.log"));
            let launcher = Launcher { program: self.program.to_owned(), arguments, log };
            members.push(Member { process: launcher.spawn()?, launcher, port, state: State::Running, peer });
        }
        members.iter_mut().try_for_each(Member::wait_until_serving)?;
        Ok(members)
    }
}
