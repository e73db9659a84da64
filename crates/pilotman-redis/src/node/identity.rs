//! Asks a server who it is.

use pilotman_core::unstable::logs;
use redis::{RedisResult, Value};

use super::{Exchange, exchange};
use crate::failure;

/// A replica that has been silent for more seconds than this may be cut off. It reports once a second.
const MAX_LAG: u64 = 2;

/// The role and ids that a server reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ServerIdentity {
    /// Empty if the user may not run `INFO`.
    pub(super) run_id: String,
    pub(super) replication_id: String,
    /// The previous replication id, after a promotion.
    pub(super) previous_replication_id: String,
    /// Whether the server is a primary.
    pub(super) primary: bool,
    /// `standalone`, `sentinel` or `cluster`.
    pub(super) mode: String,
    /// `None` if the user may not run `INFO`.
    pub(super) replicas: Option<Replicas>,
}

/// The replicas that a primary lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Replicas {
    pub(super) listed: usize,
    /// Those that are online, and have reported lately.
    pub(super) in_touch: usize,
}

impl ServerIdentity {
    /// Parses the sections `server` and `replication` of `INFO`.
    pub(super) fn parse(server: &str, replication: &str) -> Self {
        Self {
            run_id: field(server, "run_id").to_owned(),
            replication_id: field(replication, "master_replid").to_owned(),
            previous_replication_id: field(replication, "master_replid2").to_owned(),
            primary: field(replication, "role") != "slave",
            // Valkey has renamed the field.
            mode: field(server, if server.contains("redis_mode:") { "redis_mode" } else { "server_mode" }).to_owned(),
            replicas: Some(Replicas::parse(replication)),
        }
    }

    /// Returns the identity in the format of `check_server.lua`.
    pub(super) fn for_scripts(&self) -> String {
        format!("{}|{}", self.run_id, self.previous_replication_id)
    }

    /// Returns whether this is the same run of the same server as `earlier`, with no promotion in between.
    ///
    /// A new replication id alone proves nothing: a primary also gets one when its first replica connects, and when it
    /// frees its backlog. It then clears the previous id, which a promotion sets.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        let was_promoted = self.previous_replication_id != earlier.previous_replication_id
            && self.previous_replication_id.bytes().any(|digit| digit != b'0');
        !self.run_id.is_empty() && self.run_id == earlier.run_id && !was_promoted
    }
}

impl Replicas {
    fn parse(replication: &str) -> Self {
        let listed = replication.lines().filter(|line| line.starts_with("slave") && line.contains("state="));
        let is_in_touch = |line: &&str| {
            let lag = line.split(',').find_map(|part| part.strip_prefix("lag=")?.trim().parse::<u64>().ok());
            line.contains("state=online") && lag.is_some_and(|lag| lag <= MAX_LAG)
        };
        Self { listed: listed.clone().count(), in_touch: listed.filter(is_in_touch).count() }
    }
}

/// Returns a section of `INFO`, or `None` if the user may not run that command.
pub(super) async fn info(connection: &impl Exchange, section: &str) -> RedisResult<Option<String>> {
    match exchange(connection, redis::cmd("INFO").arg(section)).await {
        Ok(reply) => Ok(Some(text(reply))),
        Err(error) if failure::is_forbidden(&error) => {
            logs::debug!(%error, section, "can't ask this server about itself");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns a field of a reply to `INFO`, or nothing if it is missing.
pub(super) fn field<'a>(info: &'a str, name: &str) -> &'a str {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().trim()
}

/// Queries a server's identity. If the user isn't allowed to run `INFO`, the identity has only the role and the mode,
/// or is unknown.
pub(super) async fn identify(connection: &impl Exchange) -> RedisResult<Option<ServerIdentity>> {
    let (server, replication) = tokio::join!(info(connection, "server"), info(connection, "replication"));
    match (server?, replication?) {
        (Some(server), Some(replication)) => Ok(Some(ServerIdentity::parse(&server, &replication))),
        // Redis 6.0 requires the protocol version.
        _ if connection.is_ours() => Ok(exchange(connection, redis::cmd("HELLO").arg(3)).await.ok().map(parse_hello)),
        _ => Ok(None),
    }
}

/// Parses the reply to `HELLO`.
fn parse_hello(value: Value) -> ServerIdentity {
    let fields = match value {
        Value::Map(fields) => fields,
        _ => Vec::new(),
    };
    let field = |name: &str| {
        let found = fields.iter().find(|(key, _)| text(key.clone()) == name);
        found.map(|(_, value)| text(value.clone())).unwrap_or_default()
    };
    ServerIdentity {
        primary: !["replica", "slave"].contains(&&*field("role")),
        mode: field("mode"),
        ..ServerIdentity::default()
    }
}

pub(super) fn text(value: Value) -> String {
    match value {
        Value::BulkString(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Value::VerbatimString { text, .. } | Value::SimpleString(text) => text,
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replicas_that_are_online_and_prompt_are_in_touch() {
        let replication = "role:master\r\nconnected_slaves:3\r\nslave0:ip=a,port=1,state=online,offset=9,lag=2\r\n\
                           slave1:ip=b,port=1,state=online,offset=9,lag=3\r\n\
                           slave2:ip=c,port=1,state=wait_bgsave,offset=0,lag=0\r\nmaster_failover_state:no-failover\r\n";
        assert_eq!(Replicas::parse(replication), Replicas { listed: 3, in_touch: 1 });
    }

    #[test]
    fn only_a_restart_or_a_promotion_ends_a_run() {
        let identity = |run: &str, id: &str, previous: &str| {
            ServerIdentity::parse(&format!("run_id:{run}"), &format!("master_replid:{id}\nmaster_replid2:{previous}"))
        };
        let earlier = identity("a", "1", "7");
        assert!(identity("a", "1", "7").continues(&earlier));
        assert!(identity("a", "2", "00").continues(&earlier), "a first replica");
        assert!(!identity("a", "2", "1").continues(&earlier), "a promotion");
        assert!(!identity("a", "2", "9").continues(&earlier), "a promotion after following another primary");
        assert!(!identity("b", "1", "7").continues(&earlier), "a restart");
        assert!(!identity("", "", "").continues(&identity("", "", "")), "no proof");
    }
}
