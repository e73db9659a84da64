//! Checks which verbs the user may apply to Leases.

use http::Method;
use pilotman_core::Result;
use pilotman_core::backend::{Finding, Severity};
use serde_json::json;

use crate::api::Api;

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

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
    let (namespace, mut findings) = (&api.namespace, Vec::new());
    for (verb, severity, effect) in VERBS {
        let access =
            json!({ "group": "coordination.k8s.io", "resource": "leases", "namespace": namespace, "verb": verb });
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": { "resourceAttributes": access },
        });
        if api.send(Method::POST, REVIEWS.to_owned(), Some(review)).await?.into_body()?["status"]["allowed"] != true {
            let what = format!("this user may not {verb} leases in the namespace {namespace}, so {effect}");
            findings.push(Finding::new(severity, "permissions", what).advice(format!("add {verb} to its Role")));
        }
    }
    if findings.is_empty() {
        findings.push(Finding::fine("permissions", format!("this user has all verbs on leases in {namespace}")));
    }
    Ok(findings)
}
