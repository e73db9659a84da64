//! Checks the replica set and the user's rights.

use mongodb::bson::{Bson, Document, doc};
use pilotman_core::backend::{Budget, Finding, Severity, before_timeout};
use pilotman_core::{Error, Result};

use crate::connection::{Connection, millis};
use crate::deployment::{Deployment, Kind, is_router};
use crate::store::documents;
use crate::{MongoDb, failure};

/// Each action, and what its absence means.
const ACTIONS: [(&str, Severity, &str); 4] = [
    ("find", Severity::Problem, "no lock works"),
    ("insert", Severity::Problem, "no new lock works"),
    ("update", Severity::Problem, "no lock works"),
    ("remove", Severity::Note, "prune fails"),
];

pub(crate) async fn diagnose(connection: &Connection, deployment: &Deployment) -> Result<Vec<Finding>> {
    let hello = connection.hello().await?;
    let mut findings = Vec::new();
    match Budget::current().request(deployment.accept(connection, &hello)).await? {
        Kind::Standalone => findings.push(standalone()),
        Kind::Replicated => {
            Budget::current().request(require_majority(connection)).await?;
            findings.push(replica_set(&hello));
        }
    }
    let status = connection.run(doc! { "connectionStatus": 1, "showPrivileges": true });
    let status = Budget::current().request(status).await?;
    findings.extend(status.get_document("authInfo").into_iter().flat_map(|user| rights(user, &connection.options)));
    Ok(findings)
}

/// An arbiter's vote keeps a primary in office even if nobody can confirm its writes.
async fn require_majority(connection: &Connection) -> Result<()> {
    let limit = before_timeout(connection.environment().operation_timeout);
    let query = doc! {
        "find": &connection.options.collection,
        "filter": { "_id": "" },
        "readConcern": { "level": "linearizable" },
        "maxTimeMS": millis(limit),
    };
    // The test of writes meets any other error again, and reports it.
    if connection.send(query).await.is_err_and(|cause| failure::is_out_of_time(&cause)) {
        let message = format!("the primary of MongoDB answers, but no majority confirmed a read within {limit:?}");
        return Err(Error::unavailable(message).with_advice(failure::MAJORITY_ADVICE));
    }
    Ok(())
}

fn standalone() -> Finding {
    Finding::note("replication", "this server is standalone, so locks stop while it is down")
        .advice("if it is a member of a replica set that was restarted alone, take no locks on it, and set replicaSet")
}

fn replica_set(hello: &Document) -> Finding {
    if is_router(hello) {
        return Finding::note("replication", "this is a sharded cluster, whose replica sets were not checked")
            .advice("keep the clocks of all its routers and members synchronized");
    }
    let name = hello.get_str("setName").unwrap_or_default();
    let members = array(hello, "hosts").len() + array(hello, "passives").len();
    if !array(hello, "arbiters").is_empty() {
        let what = format!("the replica set {name} has an arbiter, so the loss of one other member can stop all locks");
        return Finding::warning("replication", what).advice("replace the arbiter with a member that has data");
    }
    match members {
        ..3 => Finding::note("replication", format!("locks stop while any member of the replica set {name} is down"))
            .advice("use three members"),
        _ => Finding::fine("replication", format!("the replica set {name} has a primary and {members} members")),
    }
}

fn rights(user: &Document, options: &MongoDb) -> Vec<Finding> {
    // Without a login, only the test of writes can tell whether the server needs one.
    if array(user, "authenticatedUsers").is_empty() {
        return Vec::new();
    }
    let covers = |resource: &Document| {
        let matches = |field, name: &str| resource.get_str(field).is_ok_and(|given| given.is_empty() || given == name);
        resource.contains_key("anyResource")
            || matches("db", &options.database) && matches("collection", &options.collection)
    };
    let granted: Vec<&str> = documents(array(user, "authenticatedUserPrivileges"))
        .filter(|privilege| privilege.get_document("resource").is_ok_and(covers))
        .flat_map(|privilege| array(privilege, "actions").iter().filter_map(Bson::as_str))
        .collect();
    let namespace = options.namespace();
    let missing = ACTIONS.iter().filter(|(action, ..)| !granted.contains(action) && !granted.contains(&"anyAction"));
    let findings = Vec::from_iter(missing.map(|(action, severity, effect)| {
        Finding::new(*severity, "permissions", format!("this user may not {action} in {namespace}, so {effect}"))
            .advice(format!("add the action {action} to its role"))
    }));
    if findings.is_empty() {
        vec![Finding::fine("permissions", format!("this user has all the rights it needs in {namespace}"))]
    } else {
        findings
    }
}

fn array<'a>(document: &'a Document, field: &str) -> &'a [Bson] {
    document.get_array(field).map_or(&[], Vec::as_slice)
}
