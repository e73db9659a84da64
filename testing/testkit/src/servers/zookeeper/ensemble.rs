//! An ensemble of three servers.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::server::{Setup, ZooKeeper};
use super::words::Mode;
use super::{Java, java, selected};
use crate::net;
use crate::servers;

/// The time limit for the election of a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(90);
/// The maximum number of start attempts, each with newly chosen ports.
const MAX_TRIES: usize = 4;

/// An ensemble of three servers on loopback ports.
#[derive(Debug)]
pub struct Ensemble {
    /// The members, in the order of their ids.
    pub members: Vec<ZooKeeper>,
    _temp_dir: Arc<TempDir>,
}

impl Ensemble {
    /// Starts an ensemble, and waits until it has a leader and all members serve clients.
    ///
    /// # Errors
    ///
    /// Fails if ZooKeeper is not installed, or the members elect no leader.
    pub fn start() -> io::Result<Self> {
        Self::start_with(|_, _, port| port)
    }

    /// Starts an ensemble, and lets the caller put proxies between its members.
    ///
    /// `quorum_port(from, to, real_port)` returns the port that member `from` connects to when member `to` is the
    /// leader: a proxy's port, or `real_port` for a direct connection. `from` and `to` are indexes into `members`.
    ///
    /// # Errors
    ///
    /// Fails if ZooKeeper is not installed, or the members elect no leader.
    pub fn start_with(quorum_port: impl FnMut(usize, usize, u16) -> u16) -> io::Result<Self> {
        Self::start_configured(&[], quorum_port)
    }

    /// Starts an ensemble with these additional lines in the configuration of each member. [`Self::start_with`]
    /// describes `quorum_port`.
    ///
    /// # Errors
    ///
    /// Fails if ZooKeeper is not installed, or the members elect no leader.
    pub fn start_configured(lines: &[&str], mut quorum_port: impl FnMut(usize, usize, u16) -> u16) -> io::Result<Self> {
        let java = java(&selected(), servers::program)?;
        let mut last_error = None;
        for _ in 0..MAX_TRIES {
            let temp_dir = servers::temp_dir("zookeeper")?;
            match launch(&java, temp_dir.path(), lines, &mut quorum_port) {
                Ok(members) => return Ok(Self { members, _temp_dir: temp_dir }),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| io::Error::other("no ensemble was started")))
    }

    /// Returns a URL that lists all members: `zookeeper://HOST:PORT,HOST:PORT,HOST:PORT`.
    pub fn url(&self) -> String {
        format!("zookeeper://{}", self.addresses().join(","))
    }

    /// Returns the addresses of all members.
    pub fn addresses(&self) -> Vec<String> {
        self.members.iter().map(ZooKeeper::address).collect()
    }

    /// Returns the index of the leader in `members`.
    ///
    /// # Errors
    ///
    /// Fails if no leader is elected within 90 seconds.
    pub fn leader(&self) -> io::Result<usize> {
        let start = Instant::now();
        loop {
            if let Some(index) = self.members.iter().position(|member| member.mode() == Some(Mode::Leader)) {
                return Ok(index);
            }
            if start.elapsed() > ELECTION_TIMEOUT {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the ensemble has no leader"));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Starts three servers with their files in `temp_dir`. Fails if another process takes one of the chosen ports first.
pub(super) fn launch(
    java: &Java,
    temp_dir: &Path,
    extra_lines: &[&str],
    quorum_port: &mut impl FnMut(usize, usize, u16) -> u16,
) -> io::Result<Vec<ZooKeeper>> {
    // Each member needs a client port (`ports[0..3]`), a quorum port (`[3..6]`) and an election port (`[6..9]`).
    let ports = net::free_ports(9)?;
    let mut members = Vec::new();
    for own in 0..3 {
        let directory = temp_dir.join(format!("member-{own}"));
        crate::user::make_directory(&directory)?;
        crate::user::make_directory(&directory.join("data"))?;
        crate::user::write_secret(&directory.join("data/myid"), &(own + 1).to_string())?;
        let mut lines =
            vec!["initLimit=50".to_owned(), "syncLimit=100".to_owned(), "quorumListenOnAllIPs=false".to_owned()];
        lines.extend(extra_lines.iter().map(|&line| line.to_owned()));
        for other in 0..3 {
            let quorum = if other == own { ports[3 + other] } else { quorum_port(own, other, ports[3 + other]) };
            lines.push(format!("server.{}=127.0.0.1:{quorum}:{}", other + 1, ports[6 + other]));
        }
        let setup = Setup { java: java.clone(), directory, port: ports[own], secure_port: None, lines };
        members.push((setup.spawn()?, setup));
    }
    let ready = |setup: &Setup| setup.is_up() && super::words::mode(setup.port).is_some();
    for (process, setup) in &mut members {
        process.wait_ready(ELECTION_TIMEOUT, || ready(setup))?;
    }
    Ok(members.into_iter().map(|(process, setup)| ZooKeeper::member(process, setup)).collect())
}
