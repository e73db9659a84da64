//! Checks which verbs the user may apply to Leases.

use std::collections::BTreeSet;

use http::Method;
use pilotman_core::Result;
use pilotman_core::backend::{Budget, Finding, Severity};
use serde_json::{Value, json};

use crate::api::Api;

const GROUP: &str = "coordination.k8s.io";

/// Each verb, and what its absence means.
const VERBS: [(&str, Severity, &str); 6] = [
    ("get", Severity::Problem, "no lock works"),
    ("create", Severity::Problem, "no new lock works"),
    ("update", Severity::Problem, "no lock works"),
    ("watch", Severity::Note, "waiters poll"),
    ("list", Severity::Note, "list, top and prune fail"),
    ("delete", Severity::Note, "prune fails"),
];

pub(crate) async fn diagnose(api: &Api) -> Result<Vec<Finding>> {
    let namespace = &api.namespace;
    let mut findings = Vec::new();
    for (verb, severity, effect) in VERBS {
        if is_allowed(api, verb, "").await? {
            continue;
        }
        // `resourceNames` can't grant `list` or `create`, but a Role that names its Leases can do without them.
        let names = named_leases(api, if verb == "create" { "update" } else { verb }).await?;
        let denied = format!("this user may not {verb} leases in the namespace {namespace}");
        findings.push(match (verb, names) {
            ("list", _) | (_, None) => Finding::new(severity, "permissions", format!("{denied}, so {effect}"))
                .advice(format!("add {verb} to its Role")),
            ("create", Some(names)) => Finding::note("permissions", format!("{denied}, so these must exist: {names}")),
            (_, Some(names)) => {
                Finding::fine("permissions", format!("this user may {verb} only these leases: {names}"))
            }
        });
    }
    if findings.is_empty() {
        findings.push(Finding::fine("permissions", format!("this user has all verbs on leases in {namespace}")));
    }
    Ok(findings)
}

/// Returns a reason if the user's Role is for other Leases than `key`.
pub(crate) async fn reason_to_skip(api: &Api, key: &str) -> Result<Option<String>> {
    for verb in ["get", "update"] {
        if !is_allowed(api, verb, key).await? {
            return Ok(named_leases(api, verb).await?.map(|_| format!("the Role's resourceNames lack {key}")));
        }
    }
    let has_fixed_leases = !is_allowed(api, "create", "").await? && named_leases(api, "update").await?.is_some();
    Ok(has_fixed_leases.then(|| format!("this user may not create {key}")))
}

/// Returns whether the user may apply a verb to one Lease, or to all if `name` is empty.
async fn is_allowed(api: &Api, verb: &str, name: &str) -> Result<bool> {
    let access =
        json!({ "group": GROUP, "resource": "leases", "namespace": api.namespace, "verb": verb, "name": name });
    Ok(review(api, "SelfSubjectAccessReview", json!({ "resourceAttributes": access })).await?["allowed"] == true)
}

/// Lists the Leases for which the user's Roles grant a verb by name.
async fn named_leases(api: &Api, verb: &str) -> Result<Option<String>> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let status = review(api, "SelfSubjectRulesReview", json!({ "namespace": api.namespace })).await?;
    let needed = [("apiGroups", GROUP), ("resources", "leases"), ("verbs", verb)];
    let applies = |rule: &&Value| {
        needed.iter().all(|&(field, value)| items(&rule[field]).any(|item| item == value || item == "*"))
    };
    let rules = items(&status["resourceRules"]).filter(applies);
    let names: BTreeSet<_> = rules.flat_map(|rule| items(&rule["resourceNames"])).filter_map(Value::as_str).collect();
    Ok((!names.is_empty()).then(|| Vec::from_iter(names).join(", ")))
}

/// Asks the server about the user's own permissions, and returns the status of the review.
async fn review(api: &Api, kind: &str, spec: Value) -> Result<Value> {
    let path = format!("/apis/authorization.k8s.io/v1/{}s", kind.to_lowercase());
    let review = json!({ "apiVersion": "authorization.k8s.io/v1", "kind": kind, "spec": spec });
    Ok(Budget::current().request(api.send(Method::POST, path, Some(review))).await?.into_body()?["status"].clone())
}
