//! The network namespace of a run, and its packet filter.
//!
//! All servers listen on 127.0.0.1. A client reaches them through a [`Link`], which is an address that only it uses.
//! The kernel starts and ends each timed outage, so a busy machine changes neither its moment nor its length.

use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use pilotman_testkit::{Package, Program, servers};

const IP: Program = Program { command: "ip", package: Package::Debian("iproute2"), also_in: &["/usr/sbin"] };
const NFT: Program = Program { command: "nft", package: Package::Debian("nftables"), also_in: &["/usr/sbin"] };

const RULES: &str = include_str!("rules.nft");
/// Accepts connections, and answers none.
const SILENT_PORT: u16 = 9;
/// Every packet to this address is dropped.
pub(super) const DEAD_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 2, 0, 1);

#[derive(Clone, Copy)]
pub(super) enum Outage {
    /// All packets are dropped, in both directions.
    Dropped,
    /// A balancer accepts connections. It never answers one that is opened or used during the outage.
    Silent,
}

impl Outage {
    fn set(self) -> &'static str {
        match self {
            Self::Dropped => "dropped",
            Self::Silent => "silent",
        }
    }
}

/// Replaces this process with a copy in new namespaces. Returns only on failure.
pub(super) fn enter() -> Result<()> {
    const NAMESPACES: [&str; 2] = ["--net", "--mount"];
    output(Command::new("unshare").args(NAMESPACES).arg("true")).context(
        "can't create a network namespace, so nothing was tested; \
         run this on Linux as root, and in a container with CAP_SYS_ADMIN and CAP_NET_ADMIN",
    )?;

    let mut command = Command::new("unshare");
    // The priority keeps other work on the machine from delaying the clients. `nice` goes on if it can't raise it.
    command.args(NAMESPACES).args(["nice", "-n", "-10"]);
    command.arg(env::current_exe()?).args(env::args_os().skip(1)).arg("--in-namespace");
    Err(command.exec()).context("can't start unshare")
}

pub(super) struct Namespace {
    nft: PathBuf,
    next_address: AtomicU32,
}

impl Namespace {
    pub(super) fn set_up() -> Result<Self> {
        let ip = find(&IP)?;
        let interfaces = output(Command::new(&ip).args(["link", "show", "up"]))?;
        ensure!(interfaces.is_empty(), "this network namespace is in use; leave out --in-namespace");
        output(Command::new(&ip).args(["link", "set", "lo", "up"]))?;

        let namespace = Self { nft: find(&NFT)?, next_address: Ipv4Addr::new(127, 1, 0, 1).to_bits().into() };
        let rules = format!("define silent_port = {SILENT_PORT}\ndefine dead_address = {DEAD_ADDRESS}\n{RULES}");
        namespace.nft(&rules).context("can't load the rules, which need nftables with NAT in the kernel")?;
        // The filter finds a packet's link by its connection, and must not forget one that only one end has closed.
        for (name, value) in [("timeout_close", "600"), ("timeout_last_ack", "600"), ("be_liberal", "1")] {
            let path = format!("/proc/sys/net/netfilter/nf_conntrack_tcp_{name}");
            fs::write(&path, value).with_context(|| format!("can't write {path}"))?;
        }

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, SILENT_PORT))?;
        // The list keeps the connections open.
        thread::spawn(move || Vec::from_iter(listener.incoming().map(|stream| stream.expect("can't accept"))));
        Ok(namespace)
    }

    pub(super) fn link(&self) -> Link<'_> {
        Link { namespace: self, address: self.next_address.fetch_add(1, Ordering::Relaxed).into() }
    }

    fn nft(&self, commands: &str) -> Result<()> {
        output(Command::new(&self.nft).arg(commands)).map(drop)
    }
}

/// An address that leads to the servers, and can have an outage.
pub(super) struct Link<'a> {
    namespace: &'a Namespace,
    pub(super) address: Ipv4Addr,
}

impl Link<'_> {
    /// Returns another link, on which every port leads to this one.
    pub(super) fn to_port(&self, port: u16) -> Result<Self> {
        let link = self.namespace.link();
        let rule = format!("ip daddr {} ip protocol tcp dnat to 127.0.0.1:{port}", link.address);
        self.namespace.nft(&format!("insert rule faults links {rule}"))?;
        Ok(link)
    }

    /// Starts an outage that doesn't end.
    pub(super) fn fail(&self, outage: Outage) -> Result<()> {
        self.namespace.nft(&format!("add element faults {} {{ {} }}", outage.set(), self.address))
    }

    /// Makes the client's next request the first packet of an outage.
    pub(super) fn fail_at_next_request(&self, outage: Outage, seconds: u64) -> Result<()> {
        self.namespace.nft(&format!(
            "add rule faults requests ct original ip daddr {} \
             add @{} {{ ct original ip daddr timeout {seconds}s }} add @triggered {{ ct original ip daddr }}",
            self.address,
            outage.set(),
        ))
    }

    pub(super) fn ensure_outage_began(&self) -> Result<()> {
        let query = format!("get element faults triggered {{ {} }}", self.address);
        self.namespace.nft(&query).context("no request has started the outage")
    }
}

fn find(program: &Program) -> Result<PathBuf> {
    pilotman_testkit::needs::find(program, &servers::search())
        .with_context(|| format!("can't find {}; install the package {}", program.command, program.package))
}

fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("can't start {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}
