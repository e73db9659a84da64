//! A private Redis server and its statistics.

use std::collections::BTreeMap;
use std::io;

use pilotman_bench::Failure;
use pilotman_testkit::servers::redis::{Node, Reply};

/// Commands to exclude from the request count: those that scripts call, and the benchmark's own `INFO`.
const IGNORED_COMMANDS: [&str; 26] = [
    "del",
    "exists",
    "get",
    "getset",
    "hdel",
    "hget",
    "hset",
    "hvals",
    "info",
    "mget",
    "pexpire",
    "pttl",
    "publish",
    "pubsub",
    "pubsub|numsub",
    "pubsub|shardnumsub",
    "set",
    "spublish",
    "time",
    "zadd",
    "zcard",
    "zrange",
    "zrangebyscore",
    "zrank",
    "zrem",
    "zscore",
];

/// Starts `count` servers.
pub(crate) fn start(count: usize) -> io::Result<Vec<Server>> {
    (0..count).map(|_| Server::start()).collect()
}

pub(crate) fn ports(servers: &[Server]) -> Vec<u16> {
    servers.iter().map(Server::port).collect()
}

/// Returns the total number of client requests to these servers.
pub(crate) fn requests(servers: &[Server]) -> Result<u64, Failure> {
    servers.iter().map(Server::requests).sum()
}

/// A server that is killed on drop.
pub(crate) struct Server {
    node: Node,
}

impl Server {
    pub(crate) fn start() -> io::Result<Self> {
        Ok(Self { node: Node::start(&[])? })
    }

    pub(crate) fn port(&self) -> u16 {
        self.node.port()
    }

    pub(crate) fn command(&self, command: &[&str]) -> io::Result<Reply> {
        self.node.cli(command)
    }

    /// Freezes or resumes the server.
    pub(crate) fn set_frozen(&mut self, frozen: bool) -> io::Result<()> {
        if frozen { self.node.freeze() } else { self.node.thaw() }
    }

    /// Returns the number of connected clients, excluding this query's connection.
    pub(crate) fn connections(&self) -> Result<u64, Failure> {
        Ok(self.node.info("connected_clients")?.parse::<u64>()? - 1)
    }

    /// Returns the number of client requests, excluding the commands that scripts call.
    pub(crate) fn requests(&self) -> Result<u64, Failure> {
        let calls = self.calls()?;
        Ok(calls
            .iter()
            .filter(|(command, _)| !IGNORED_COMMANDS.contains(&command.as_str()))
            .map(|(_, calls)| calls)
            .sum())
    }

    /// Returns how many times the server has run each command.
    fn calls(&self) -> Result<BTreeMap<String, u64>, Failure> {
        let text = self.command(&["INFO", "commandstats"])?.to_string();
        let mut calls = BTreeMap::new();
        for line in text.lines().filter_map(|line| line.strip_prefix("cmdstat_")) {
            let command_and_count =
                line.split_once(":calls=").and_then(|(command, rest)| Some((command, rest.split_once(',')?.0)));
            let (command, count) = command_and_count.ok_or("unexpected INFO commandstats reply")?;
            calls.insert(command.to_owned(), count.parse()?);
        }
        Ok(calls)
    }
}
