//! Checks for `doctor` that the hosts don't lead to several primaries, as after an old one has restarted writable.
//!
//! It only reads. A lock would tell the servers apart too, but could stay behind in a transaction pooler.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use pilotman_connect::unstable::{RIVALS_ADVICE, describe_rivals};
use pilotman_connect::{Host, Resolver, connect_timed_out};
use pilotman_core::backend::{Finding, printable, within};
use pilotman_core::clock::Clock;
use pilotman_core::{Error, Result};

use super::own_pool::Connect;
use super::reply::Reply;
use crate::client::{Client, Database, Failure, Rows};

/// Asks for the input of [`cluster_id`]. Unlike `SELECT`, these don't fail on a server that lacks a variable.
pub const MYSQL_CLUSTER: [&str; 2] = [
    "SHOW GLOBAL STATUS LIKE 'wsrep_cluster_state_uuid'",
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN \
     ('group_replication_group_name','group_replication_single_primary_mode','version')",
];

/// Products whose nodes all accept writes, and share one store. Their versions contain these names.
const SHARED_STORES: [&str; 3] = ["TiDB", "Vitess", "OceanBase"];

/// Reports several servers that accept writes, and don't share their tables. Adds a note for each host that gave no
/// answer.
pub async fn compare_hosts<C: Connect>(connector: &C, clock: &Arc<dyn Clock>) -> Vec<Finding> {
    let (hosts, _) = connector.hosts();
    let resolver = Resolver::new(clock.clone(), connector.connect_timeout());
    let mut findings = Vec::new();
    // The first host and address of each primary, by its identity.
    let mut primaries = BTreeMap::new();
    for host in hosts {
        let addresses = match addresses_of(host, &resolver).await {
            Ok(addresses) if hosts.len() == 1 && addresses.len() == 1 => break,
            Ok(addresses) => addresses,
            Err(error) => {
                findings.push(unchecked(host, &error));
                continue;
            }
        };
        let mut errors = Vec::new();
        for &address in &addresses {
            match ask(connector, clock, host, address).await {
                Ok(Some(identity)) => {
                    let shown = address.map_or_else(|| host.to_string(), |address| address.to_string());
                    primaries.entry(identity).or_insert((host, shown));
                }
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }
        // Many a healthy server listens on only one of its name's addresses, as with `localhost`.
        if errors.len() == addresses.len() {
            findings.extend(errors.first().map(|error| unchecked(host, error)));
        }
    }

    if primaries.len() > 1 {
        let (hosts, addresses): (Vec<_>, Vec<_>) = primaries.into_values().unzip();
        let what = describe_rivals(&addresses);
        // A login compares the hosts, but not the addresses of one host.
        let is_refused = hosts.iter().any(|host| *host != hosts[0]);
        let finding = if is_refused { Finding::problem("hosts", what) } else { Finding::warning("hosts", what) };
        findings.push(finding.advice(RIVALS_ADVICE));
    }
    findings
}

fn unchecked(host: &Host, error: &Error) -> Finding {
    Finding::note("hosts", format!("can't check whether {host} is a second primary: {error}"))
}

async fn addresses_of(host: &Host, resolver: &Resolver) -> Result<Vec<Option<SocketAddr>>> {
    match host {
        Host::Tcp(name, port) => Ok(resolver.resolve(name, *port).await?.into_iter().map(Some).collect()),
        Host::Unix(_) => Ok(vec![None]),
    }
}

/// Returns the [`identity`] behind one address, within the connect timeout.
async fn ask<C: Connect>(
    connector: &C,
    clock: &Arc<dyn Clock>,
    host: &Host,
    address: Option<SocketAddr>,
) -> Result<Option<String>> {
    let visit = async {
        let mut connection = connector.open(host, address).await?;
        let identity = identity(&mut connection).await;
        C::close(connection).await;
        identity.map_err(|failure| match failure {
            Failure::Refused { message, .. } => Error::unavailable(printable(&message, 200)),
            Failure::Broken(error) => error,
        })
    };
    let limit = connector.connect_timeout().limit();
    within(clock, limit, Box::pin(visit)).await.unwrap_or_else(|| Err(connect_timed_out(host, limit)))
}

/// Returns a text that is equal on servers that share their tables, or `None` if the server is read-only.
async fn identity<C: Client>(connection: &mut C) -> Result<Option<String>, Failure> {
    let reply = Reply::new(C::DATABASE.dialect().first_request(true).commit(connection).await?);
    if reply.check().is_err() {
        return Ok(None);
    }
    Ok(cluster_of(connection).await?.or(reply.rows.into_iter().flatten().next()))
}

/// Asks a server for its [`cluster_id`].
pub(super) async fn cluster_of<C: Client>(connection: &mut C) -> Result<Option<String>, Failure> {
    Ok(match C::DATABASE {
        Database::Postgres => None,
        Database::MySql => cluster_id(&connection.query(&MYSQL_CLUSTER.join(";")).await?).map(str::to_owned),
    })
}

/// Returns the id of a cluster in which every member accepts writes, such as Galera, a replication group or TiDB.
pub fn cluster_id(variables: &Rows) -> Option<&str> {
    let value = |name: &str| {
        let row = variables.iter().find(|row| row.first().is_some_and(|first| first == name))?;
        // Outside a cluster, an id is empty or all zeros.
        row.get(1).map(String::as_str).filter(|value| value.contains(|c| c != '0' && c != '-'))
    };
    // A server keeps the name of a group that it has left. In a group with one primary, a second one has done that.
    let has_many_primaries = value("group_replication_single_primary_mode") == Some("OFF");
    let group = value("group_replication_group_name").filter(|_| has_many_primaries);
    let product = value("version").and_then(|version| SHARED_STORES.into_iter().find(|name| version.contains(name)));
    value("wsrep_cluster_state_uuid").or(group).or(product)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_with_several_primaries_counts_as_one_server() {
        let group = ["group_replication_group_name", "b-2"];
        let cases: [(&[[&str; 2]], _); 8] = [
            (&[], None),
            (&[["version", "8.0.11-TiDB-v8.5.0"]], Some("TiDB")),
            (&[["version", "8.4.3"]], None),
            (&[["wsrep_cluster_state_uuid", "a-1"]], Some("a-1")),
            (&[["wsrep_cluster_state_uuid", ""]], None),
            (&[["wsrep_cluster_state_uuid", "00000000-0000-0000-0000-000000000000"]], None),
            (&[group, ["group_replication_single_primary_mode", "OFF"]], Some("b-2")),
            (&[group, ["group_replication_single_primary_mode", "ON"]], None),
        ];
        for (variables, expected) in cases {
            let rows = variables.iter().map(|row| row.map(str::to_owned).into()).collect();
            assert_eq!(cluster_id(&rows), expected, "{variables:?}");
        }
    }
}
