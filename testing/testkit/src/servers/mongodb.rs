//! Starts MongoDB. conda-forge's package has no shell, so this module sends the few commands of a setup itself.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::{Scratch, ServerKind, Started, port};
use crate::needs::Program;
use crate::process::Process;
use crate::servers;

/// The database in all URLs.
pub const DATABASE: &str = "locks";
/// The arguments that make a server a member of a replica set.
pub const MEMBER: [&str; 2] = ["--replSet", SET_NAME];

const SET_NAME: &str = "rs";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// A frozen server accepts a connection and never answers.
const HELLO_TIMEOUT: Duration = Duration::from_secs(3);
/// A fifth of the default, so that a failover is quick.
const ELECTION_TIMEOUT_MS: i32 = 2000;

const PROGRAM: Program = Program::of_conda("mongodb=8", "mongodb-8/bin/mongod");
const OLDEST_PROGRAM: Program = Program::of_conda("mongodb=5", "mongodb-5/bin/mongod");

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "mongodb",
    about: "MongoDB 8, as a replica set of one",
    programs: &[PROGRAM],
    start: |scratch| start_shared(&PROGRAM, scratch),
};

pub(super) const STANDALONE: ServerKind = ServerKind {
    name: "mongodb-standalone",
    about: "MongoDB 8, without a replica set",
    programs: &[PROGRAM],
    start: |scratch| {
        let server = Mongod::launch(&scratch.program(&PROGRAM)?, scratch.path(), &[], None)?;
        Ok(Started { urls: vec![server.url()], processes: vec![server.process] })
    },
};

pub(super) const OLDEST: ServerKind = ServerKind {
    name: "mongodb-oldest",
    about: "MongoDB 5, as a replica set of one",
    programs: &[OLDEST_PROGRAM],
    start: |scratch| start_shared(&OLDEST_PROGRAM, scratch),
};

fn start_shared(program: &Program, scratch: &Scratch) -> io::Result<Started> {
    let mut server = Mongod::launch(&scratch.program(program)?, scratch.path(), &MEMBER, None)?;
    server.initiate(&[server.port])?;
    Ok(Started { urls: vec![server.url()], processes: vec![server.process] })
}

/// A server that a test owns. Dropping it stops the server.
#[derive(Debug)]
pub struct Mongod {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    port: u16,
    program: PathBuf,
    directory: PathBuf,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Mongod {
    /// Starts a server with these further arguments. It accepts the commands that inject faults.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start(arguments: &[&str]) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("mongodb")?;
        Self::launch(&servers::program(&PROGRAM)?, temp_dir.path(), arguments, Some(temp_dir.clone()))
    }

    /// Starts a replica set of one.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start, or doesn't become the primary.
    pub fn start_primary(arguments: &[&str]) -> io::Result<Self> {
        let mut server = Self::start(&[&MEMBER, arguments].concat())?;
        server.initiate(&[server.port])?;
        Ok(server)
    }

    fn launch(program: &Path, directory: &Path, extra: &[&str], temp_dir: Option<Arc<TempDir>>) -> io::Result<Self> {
        let (process, port) = port::start_on_free(|port| spawn(program, directory, port, extra))?;
        Ok(Self { process, port, program: program.to_owned(), directory: directory.to_owned(), _temp_dir: temp_dir })
    }

    /// Kills the server if it runs, and starts it on the same port and data, with these further arguments.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start.
    pub fn restart(&mut self, arguments: &[&str]) -> io::Result<()> {
        self.process.kill()?;
        self.process = spawn(&self.program, &self.directory, self.port, arguments)?;
        Ok(())
    }

    /// Forms a replica set of the [members](MEMBER) on these ports, and waits until this server is its primary. A port
    /// may be that of a proxy. The first must lead to this server.
    ///
    /// # Errors
    ///
    /// Fails if the server refuses, or doesn't become the primary.
    pub fn initiate(&mut self, ports: &[u16]) -> io::Result<()> {
        let timing = [number("electionTimeoutMillis", ELECTION_TIMEOUT_MS), number("heartbeatIntervalMillis", 500)];
        form_set(self.port, ports, &timing)?;
        let port = self.port;
        self.process.wait_ready(STARTUP_TIMEOUT, || is_primary(port))
    }

    /// Returns the TCP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a URL that leads only to this server, so it also works with the port of a proxy.
    pub fn url(&self) -> String {
        format!("mongodb://127.0.0.1:{}/{DATABASE}?directConnection=true", self.port)
    }

    /// Returns the server's process, to freeze or kill it.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// Three members with the default settings, so a failover takes about ten seconds.
#[derive(Debug)]
pub struct ReplicaSet(Vec<Mongod>);

impl ReplicaSet {
    /// Starts the members, and waits until one is the primary and the others can replace it.
    ///
    /// # Errors
    ///
    /// Fails if a server doesn't start, or the set doesn't form.
    pub fn start() -> io::Result<Self> {
        let members = (0..3).map(|_| Mongod::start(&MEMBER)).collect::<io::Result<Vec<_>>>()?;
        let ports: Vec<_> = members.iter().map(Mongod::port).collect();
        form_set(ports[0], &ports, &[])?;
        let mut set = Self(members);
        set.wait_healthy()?;
        Ok(set)
    }

    /// Waits until one member is the primary and the two others are secondaries.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than a minute.
    pub fn wait_healthy(&mut self) -> io::Result<()> {
        let ports: Vec<_> = self.0.iter().map(Mongod::port).collect();
        let count = |has_role: fn(u16) -> bool| ports.iter().filter(|port| has_role(**port)).count();
        self.0[0].process.wait_ready(STARTUP_TIMEOUT, || count(is_primary) == 1 && count(is_secondary) == 2)
    }

    /// Returns a URL that lists all members.
    pub fn url(&self) -> String {
        let hosts: Vec<_> = self.0.iter().map(|member| format!("127.0.0.1:{}", member.port)).collect();
        format!("mongodb://{}/{DATABASE}?replicaSet={SET_NAME}", hosts.join(","))
    }

    /// Returns whether a member takes itself for the primary.
    pub fn has_primary(&self) -> bool {
        self.0.iter().any(|member| is_primary(member.port))
    }

    /// Returns the index of the primary.
    ///
    /// # Errors
    ///
    /// Fails if there is no primary.
    pub fn primary(&self) -> io::Result<usize> {
        let primary = self.0.iter().position(|member| is_primary(member.port));
        primary.ok_or_else(|| io::Error::other("the replica set has no primary"))
    }

    /// Returns a member's process, to kill, freeze or thaw it.
    pub fn process(&mut self, index: usize) -> &mut Process {
        self.0[index].process()
    }

    /// Kills a member if it runs, and starts it again.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start.
    pub fn restart(&mut self, index: usize) -> io::Result<()> {
        self.0[index].restart(&MEMBER)
    }

    /// Makes the primary hand over, like `rs.stepDown(10)`. It can't be elected for the next ten seconds.
    ///
    /// # Errors
    ///
    /// Fails if there is no primary, or no secondary catches up.
    pub fn step_down(&self) -> io::Result<()> {
        send(self.0[self.primary()?].port, number("replSetStepDown", 10), STARTUP_TIMEOUT).map(drop)
    }

    /// Kills the primary, which thus can't hand over to another member.
    ///
    /// # Errors
    ///
    /// Fails if there is no primary.
    pub fn kill_primary(&mut self) -> io::Result<()> {
        let primary = self.primary()?;
        self.process(primary).kill().map(drop)
    }
}

fn spawn(program: &Path, directory: &Path, port: u16, extra: &[&str]) -> io::Result<Process> {
    let mut command = Command::new(program);
    command.args(["--bind_ip", "127.0.0.1", "--port", &port.to_string(), "--nounixsocket", "--quiet"]);
    command.args(["--wiredTigerCacheSizeGB", "0.25", "--dbpath"]).arg(directory).args(extra);
    for parameter in ["diagnosticDataCollectionEnabled=false", "enableTestCommands=1"] {
        command.args(["--setParameter", parameter]);
    }
    let mut process = Process::spawn("mongod", command, &directory.join("mongod.log"))?;
    process.wait_ready(STARTUP_TIMEOUT, || hello(port).is_ok())?;
    Ok(process)
}

/// Tells the server on `port` to form a replica set of the members on `ports`.
fn form_set(port: u16, ports: &[u16], settings: &[Vec<u8>]) -> io::Result<()> {
    let member = |(index, port): (i32, &u16)| {
        let fields = [number("_id", index), text("host", &format!("127.0.0.1:{port}"))];
        element(DOCUMENT, &index.to_string(), &document(&fields))
    };
    let members = document(&Vec::from_iter((0..).zip(ports).map(member)));
    let settings = element(DOCUMENT, "settings", &document(settings));
    let configuration = document(&[text("_id", SET_NAME), element(ARRAY, "members", &members), settings]);
    send(port, element(DOCUMENT, "replSetInitiate", &configuration), STARTUP_TIMEOUT).map(drop)
}

fn is_secondary(port: u16) -> bool {
    hello(port).is_ok_and(|reply| contains(&reply, &element(BOOLEAN, "secondary", &[1])))
}

/// Returns whether the server on this port answers, and takes itself for the primary.
pub fn is_primary(port: u16) -> bool {
    hello(port).is_ok_and(|reply| contains(&reply, &element(BOOLEAN, "isWritablePrimary", &[1])))
}

fn hello(port: u16) -> io::Result<Vec<u8>> {
    send(port, number("hello", 1), HELLO_TIMEOUT)
}

/// Sends a command to the database `admin`, and returns the reply if it reports success.
fn send(port: u16, command: Vec<u8>, timeout: Duration) -> io::Result<Vec<u8>> {
    const OP_MSG: usize = 2013;
    let body = document(&[command, text("$db", "admin")]);
    // The length, two ids, the operation and its flags. The zero after them introduces the body.
    let header = [21 + body.len(), 1, 0, OP_MSG, 0].map(length).concat();
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&[header, vec![0], body].concat())?;
    let (mut size, mut reply) = ([0; 4], Vec::new());
    stream.read_exact(&mut size)?;
    stream.take(u32::from_le_bytes(size).saturating_sub(4).into()).read_to_end(&mut reply)?;
    if contains(&reply, &element(DOUBLE, "ok", &1_f64.to_le_bytes())) {
        Ok(reply)
    } else {
        Err(io::Error::other(format!("MongoDB refused a command: {}", reply.escape_ascii())))
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

// The types of BSON.
const DOUBLE: u8 = 1;
const STRING: u8 = 2;
const DOCUMENT: u8 = 3;
const ARRAY: u8 = 4;
const BOOLEAN: u8 = 8;
const INTEGER: u8 = 16;

fn element(kind: u8, name: &str, value: &[u8]) -> Vec<u8> {
    [&[kind], name.as_bytes(), &[0], value].concat()
}

fn number(name: &str, value: i32) -> Vec<u8> {
    element(INTEGER, name, &value.to_le_bytes())
}

fn text(name: &str, value: &str) -> Vec<u8> {
    element(STRING, name, &[&length(value.len() + 1), value.as_bytes(), &[0]].concat())
}

fn document(elements: &[Vec<u8>]) -> Vec<u8> {
    let elements = elements.concat();
    [&length(elements.len() + 5), &elements[..], &[0]].concat()
}

fn length(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).expect("the commands are short").to_le_bytes()
}
