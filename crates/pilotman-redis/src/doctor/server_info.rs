//! Reads `INFO` and `CONFIG GET`.

use std::collections::HashMap;

use futures_util::future::join_all;
use pilotman_core::Result;
use pilotman_core::backend::Finding;
use pilotman_core::unstable::logs;
use redis::{RedisResult, Value};

use super::Role;
use crate::failure::{code, failed};
use crate::node::ServerConnection;

/// The settings to read. None of them is a secret.
const SETTINGS: [&str; 12] = [
    "save",
    "stop-writes-on-bgsave-error",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "min-replicas-to-write",
    "min-replicas-max-lag",
    "replica-read-only",
    "bind",
    "protected-mode",
    "port",
    "tls-port",
    "tls-auth-clients",
];

/// The `INFO` fields and the settings of a server.
#[derive(Debug, Default)]
pub(super) struct ServerInfo {
    info: HashMap<String, String>,
    settings: HashMap<String, String>,
}

/// Returns the reply, or `None` if the command is forbidden or unknown.
pub(super) fn unless_refused(reply: RedisResult<Value>) -> Result<Option<Value>> {
    match reply {
        Ok(value) => Ok(Some(value)),
        Err(error) if code(&error).is_some() => {
            logs::debug!(%error, "the server refused a diagnostic command");
            Ok(None)
        }
        Err(error) => Err(failed(error)),
    }
}

pub(super) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::VerbatimString { text, .. } | Value::SimpleString(text) => Some(text.clone()),
        Value::Int(number) => Some(number.to_string()),
        Value::Okay => Some("OK".to_owned()),
        _ => None,
    }
}

/// Parses `key:value` lines.
pub(super) fn lines(text: &str) -> HashMap<String, String> {
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs.map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect()
}

/// Parses a map, or a flat list of keys and values. Skips values that are not text.
pub(super) fn pairs(value: &Value) -> HashMap<String, String> {
    let pair = |key: &Value, value: &Value| Some((text(key)?, text(value)?));
    match value {
        Value::Map(pairs) => pairs.iter().filter_map(|(key, value)| pair(key, value)).collect(),
        Value::Array(flat) => flat.as_chunks().0.iter().filter_map(|[key, value]| pair(key, value)).collect(),
        _ => HashMap::new(),
    }
}

/// Queries the server's `INFO` fields and [`SETTINGS`].
pub(super) async fn ask(connection: &ServerConnection) -> Result<ServerInfo> {
    let info = redis::cmd("INFO");
    let settings = join_all(SETTINGS.map(|name| async move {
        let mut get = redis::cmd("CONFIG");
        get.arg("GET").arg(name);
        connection.ask(&get).await
    }));
    let (info, settings) = tokio::join!(connection.ask(&info), settings);
    let info = unless_refused(info)?.as_ref().and_then(text).map(|text| lines(&text)).unwrap_or_default();
    let mut server_info = ServerInfo { info, settings: HashMap::new() };
    for setting in settings {
        server_info.settings.extend(unless_refused(setting)?.as_ref().map(pairs).unwrap_or_default());
    }
    Ok(server_info)
}

impl ServerInfo {
    /// Returns whether any database has a key with an expiry. Only such keys can go under the policies `volatile-*`.
    pub(super) fn has_expiring_keys(&self) -> bool {
        let databases = self.info.iter().filter(|(name, _)| name.starts_with("db"));
        let mut fields = databases.flat_map(|(_, fields)| fields.split(','));
        fields.any(|field| field.strip_prefix("expires=").is_some_and(|count| count != "0"))
    }

    pub(super) fn info(&self, field: &str) -> Option<&str> {
        self.info.get(field).map(String::as_str)
    }

    pub(super) fn number(&self, field: &str) -> Option<u64> {
        self.info(field)?.parse().ok()
    }

    pub(super) fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(String::as_str)
    }

    /// Reports the checks that couldn't run because the server refused `INFO` or `CONFIG GET`.
    pub(super) fn refused_checks(&self, role: Role) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.info.is_empty() {
            let message = "INFO is forbidden or missing: a dropped connection pauses acquires for a second, and version, \
                           eviction, persistence and replicas were not checked";
            let finding = match role {
                // Without `INFO`, a node that lost its locks in a restart would go on voting.
                Role::QuorumMember => {
                    Finding::problem("info", "INFO is forbidden or missing: the quorum refuses this node's votes")
                }
                Role::MemberWithoutQuarantine => {
                    Finding::problem("info", "INFO is forbidden or missing: restarts and promotions go unnoticed")
                }
                Role::Single => Finding::note("info", message),
            };
            findings.push(finding.advice("allow this user +info, or check them yourself"));
        }
        if self.settings.is_empty() {
            let message = "CONFIG GET is forbidden or missing: the settings for persistence, required replicas \
                        and network access were not checked";
            findings
                .push(Finding::note("config", message).advice(
                    "only this diagnosis needs it; run it as an administrator, or check the settings yourself",
                ));
        }
        findings
    }

    #[cfg(test)]
    pub(super) fn from_parts(info: &str, settings: &[(&str, &str)]) -> Self {
        let info = info.split(' ').collect::<Vec<_>>().join("\n");
        let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Self { info: lines(&info), settings }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resp2_and_resp3_replies_are_parsed() {
        let bulk = |text: &str| Value::BulkString(text.into());
        let flat = Value::Array(vec![bulk("save"), bulk("900 1"), bulk("list"), Value::Array(vec![])]);
        let map = Value::Map(vec![(bulk("save"), bulk("900 1")), (bulk("list"), Value::Nil)]);
        for value in [flat, map] {
            assert_eq!(pairs(&value), HashMap::from([("save".to_owned(), "900 1".to_owned())]));
        }
        assert!(pairs(&Value::Nil).is_empty());
        assert_eq!(lines("# Server\r\nrun_id:abc\r\n\r\nconfig_file:\r\n").len(), 2);
    }

    #[test]
    fn forbidden_commands_are_notes() {
        let findings = |server_info: ServerInfo| {
            server_info
                .refused_checks(Role::Single)
                .iter()
                .map(|found| (found.about, found.severity))
                .collect::<Vec<_>>()
        };
        let note = pilotman_core::backend::Severity::Note;
        assert_eq!(findings(ServerInfo::default()), [("info", note), ("config", note)]);
        assert_eq!(findings(ServerInfo::from_parts("run_id:1", &[])), [("config", note)]);
        assert_eq!(findings(ServerInfo::from_parts("run_id:1", &[("save", "")])), []);
    }
}
