//! Checks the replica set and the user's rights.

use mongodb::bson::{Bson, Document, doc};
use pilotman_core::backend::{Budget, Finding, Severity};
use pilotman_core::{Error, Result};

use crate::connection::Connection;
use crate::store::documents;
use crate::{MongoDb, failure};

/// Each action, and what its absence means.
const ACTIONS: [(&str, Severity, &str); 4] = [
    ("find", Severity::Problem, "no lock works"),
    ("insert", Severity::Problem, "no new lock works"),
    ("update", Severity::Problem, "no lock works"),
    ("remove", Severity::Note, "prune fails"),
];

/// Fails unless the server that sent this `hello` can keep locks.
pub(crate) fn require_primary(hello: &Document) -> Result<()> {
    if !hello.get_bool("isWritablePrimary").unwrap_or(false) {
        return Err(failure::not_primary());
    }
    if !hello.contains_key("setName") && !is_router(hello) {
        return Err(Error::misconfigured("this MongoDB server is standalone, and so has no linearizable reads")
            .with_advice("start it with --replSet rs0 and run rs.initiate(); a replica set of one is enough"));
    }
    Ok(())
}

fn is_router(hello: &Document) -> bool {
    hello.get_str("msg").is_ok_and(|message| message == "isdbgrid")
}

pub(crate) async fn diagnose(connection: &Connection) -> Result<Vec<Finding>> {
    let hello = connection.hello().await?;
    require_primary(&hello)?;
    let status = connection.run(doc! { "connectionStatus": 1, "showPrivileges": true });
    let status = Budget::current().request(status).await?;
    let mut findings = vec![replica_set(&hello)];
    findings.extend(status.get_document("authInfo").into_iter().flat_map(|user| rights(user, &connection.options)));
    Ok(findings)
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
    match findings.is_empty() {
        true => vec![Finding::fine("permissions", format!("this user has all the rights it needs in {namespace}"))],
        false => findings,
    }
}

fn array<'a>(document: &'a Document, field: &str) -> &'a [Bson] {
    document.get_array(field).map_or(&[], Vec::as_slice)
}
