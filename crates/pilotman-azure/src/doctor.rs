//! Checks that a container is configured safely for locks. Changes no blob: to test permissions, it sends requests for
//! one that doesn't exist.

use std::sync::atomic::Ordering;
use std::time::Duration;

use azure_core::http::StatusCode;
use azure_core::http::headers::{HeaderName, Headers};
use azure_core::time::OffsetDateTime;
use azure_storage_blob::models::BlobContainerClientListBlobsOptions;
use futures_util::{FutureExt, TryStreamExt};
use pilotman_core::backend::Finding;
use pilotman_core::{ErrorKind, Result};

use crate::answer::require_service_reply;
use crate::blob::Metadata;
use crate::hold::lease_id;
use crate::options::{Access, BlobLocation};
use crate::rejection::{check_clock, check_sas, error_headers, service_time};
use crate::retry::retry;
use crate::store::{Store, with_timeout};
use crate::{failure, inspect, other_locking};

/// An ETag that no blob has.
const IMPOSSIBLE_ETAG: &str = "\"0x0\"";
const HAS_POLICY: HeaderName = HeaderName::from_static("x-ms-has-immutability-policy");
const HAS_LEGAL_HOLD: HeaderName = HeaderName::from_static("x-ms-has-legal-hold");
const HAS_VERSION_POLICIES: HeaderName = HeaderName::from_static("x-ms-immutable-storage-with-versioning-enabled");
/// The time limit for the first request. If that request fails, no others are sent.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the container's configuration and returns the findings.
pub(crate) async fn diagnose(store: &Store) -> Result<Vec<Finding>> {
    with_timeout(store, FIRST_REQUEST_TIMEOUT, inspect::check(store)).await?;
    // With ETags, the protocol goes on to test the permissions on a real lock, and no lease is infinite.
    let uses_leases = !store.options.uses_etags;
    let mut findings =
        Vec::from_iter(uses_leases.then(|| Finding::fine("use", "the container is reachable and usable")));
    findings.push(check_transport(store));
    let (container, headers) = check_container(store).await;
    findings.extend(check_credential(store, headers.as_ref()));
    findings.push(container);
    findings.extend(headers.map(|headers| check_clock(&headers, matches!(store.options.access, Access::Key(_)))));
    findings.push(check_soft_delete(store).await);
    if uses_leases {
        findings.push(check_permissions(store).await?);
    }
    findings.extend(check_listing(store).await);
    findings.extend(other_locking::check(store).await);
    findings.extend(uses_leases.then(|| check_lease_expiry(store)));
    if store.has_lost_tokens.load(Ordering::Relaxed) {
        findings.push(
            Finding::warning("tokens", "a fencing token counter went back; tokens continue from the service's clock")
                .advice(
                    "find the cause, such as a lifecycle rule, an upload that replaced the metadata, or a failover",
                ),
        );
    }
    findings.push(Finding::note("failover", "leases may be lost if the account fails over to another region"));
    Ok(findings)
}

/// Returns why the properties of the container or the service can't be read. Locks don't need that permission, so a
/// denial gets no advice.
fn why_unreadable(subject: &str, error: &azure_core::Error) -> String {
    match error.http_status() {
        Some(StatusCode::Forbidden) => format!("the credential doesn't cover the {subject}'s properties"),
        _ => failure::error(&format!("the {subject}'s properties can't be read"), error).to_string(),
    }
}

fn check_transport(store: &Store) -> Finding {
    let BlobLocation::Endpoint { endpoint, .. } = &store.options.location else {
        return Finding::note("client", "the retries and timeouts of a client that the program supplies are unknown")
            .advice("make the client time out within a few seconds, and turn off its retries");
    };
    match endpoint.scheme() {
        "https" => Finding::fine("transport", "requests use TLS"),
        _ => Finding::warning("transport", "requests don't use TLS: anyone who sees them can break locks")
            .advice("use an endpoint with https://, unless it is an emulator on this machine"),
    }
}

/// Checks the credential, at the time in the `headers` of a response. The service's clock decides when a SAS is valid.
fn check_credential(store: &Store, headers: Option<&Headers>) -> Vec<Finding> {
    let now = headers.and_then(service_time).unwrap_or_else(OffsetDateTime::now_utc);
    match &store.options.access {
        Access::Sas(sas) => sas.read().map_or_else(|_| Vec::new(), |sas| check_sas(&sas, now)),
        Access::Key(_) => vec![
            Finding::note("access", "the account key gives full access to the account")
                .advice("use a SAS for the container, or Entra ID"),
        ],
        Access::Identity(_) => vec![Finding::fine("access", "Entra ID tokens are refreshed automatically")],
        Access::None => Vec::new(),
    }
}

/// Checks the container's immutability policies. Also returns the response's headers, which contain the service's time
/// even if it denies the request.
async fn check_container(store: &Store) -> (Finding, Option<Headers>) {
    let Some(container) = store.container() else {
        let what = "the program supplies a client for one blob, so the container is not checked";
        return (Finding::note("container", what), None);
    };
    match retry(store, || container.get_properties(None).map(require_service_reply)).await.answer {
        Ok(found) => (check_immutability(found.headers()), Some(found.headers().clone())),
        Err(error) => {
            let what = format!("can't check for immutability policies: {}", why_unreadable("container", &error));
            (Finding::note("immutability", what), error_headers(&error).cloned())
        }
    }
}

/// Checks for container-level immutability policies. The response doesn't cover individual blobs or versions.
fn check_immutability(headers: &Headers) -> Finding {
    let is_enabled = |name| headers.get_optional_str(&name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let what = match (is_enabled(HAS_POLICY), is_enabled(HAS_LEGAL_HOLD)) {
        (true, _) => "an immutability policy",
        (false, true) => "a legal hold",
        (false, false) if is_enabled(HAS_VERSION_POLICIES) => {
            return Finding::warning(
                "immutability",
                "the container may have immutability policies for blob versions, which prevent locks from deleting \
                 their blobs and issuing fencing tokens",
            )
            .advice("use a container without such policies");
        }
        (false, false) => {
            return Finding::fine("immutability", "no immutability policy applies to the container");
        }
    };
    Finding::problem(
        "immutability",
        format!("the container has {what}, which prevents locks from deleting their blobs and issuing fencing tokens"),
    )
    .advice("use a container without policies and legal holds")
}

/// Checks whether deleted blobs are kept for a while.
async fn check_soft_delete(store: &Store) -> Finding {
    let (cause, advice) = if store.options.uses_etags {
        ("each write of a lock leaves a deleted snapshot", "use an account without soft delete and versioning")
    } else {
        (
            "each release leaves a deleted blob",
            "keep the blobs (keep-blobs=true), or disable soft delete for this account",
        )
    };
    if store.keeps_blobs() {
        return Finding::fine("soft delete", "the blobs of locks are never deleted");
    }
    let Some(service) = store.service() else {
        return Finding::note("soft delete", "can't check soft delete with a client that the program supplies")
            .advice(advice);
    };
    let answer = retry(store, || service.get_properties(None).map(require_service_reply)).await.answer;
    let policy = match answer.and_then(|found| found.into_model()) {
        Ok(properties) => properties.delete_retention_policy,
        Err(error) => {
            let why = why_unreadable("service", &error);
            return Finding::note("soft delete", format!("can't check soft delete: {why}")).advice(advice);
        }
    };
    match policy.filter(|policy| policy.enabled == Some(true)) {
        None => Finding::fine("soft delete", "soft delete is disabled"),
        Some(policy) => Finding::warning(
            "soft delete",
            format!("{cause} for {} days, which costs storage", policy.days.unwrap_or(0)),
        )
        .advice(advice),
    }
}

/// Tests permissions with requests for a blob that doesn't exist. With the permission, the response is "not found";
/// without it, "forbidden".
async fn check_permissions(store: &Store) -> Result<Finding> {
    let random = store.environment().map_or(0, |environment| environment.random.next());
    let Some(blob) = store.blob_by_raw_name(format!("{}pilotman-doctor-{random:016x}", store.naming.prefix())) else {
        return Ok(Finding::note("rights", "the permissions of a client for one blob are not tested"));
    };
    let id = lease_id(pilotman_core::backend::AttemptId(u128::from(random)));
    let no_metadata = Metadata::new();
    let answers = [
        ("read blobs", retry(store, || blob.properties()).await.answer.map(drop)),
        ("lease blobs", retry(store, || blob.release(&id)).await.answer),
        ("write blobs", retry(store, || blob.write(Some(&id), IMPOSSIBLE_ETAG, &no_metadata)).await.answer.map(drop)),
        ("delete blobs", retry(store, || blob.delete(Some(&id), IMPOSSIBLE_ETAG)).await.answer),
    ];
    let mut denied = Vec::new();
    for (right, answer) in answers {
        if let Err(error) = answer
            && (failure::is_transient(&error)
                || failure::service_error(&error).is_none_or(|response| matches!(response.status, 401 | 403)))
        {
            // No role or SAS can make the account writable.
            if failure::has_code(&error, &["InsufficientAccountPermissions"]) {
                return Ok(Finding::problem("rights", failure::error(&format!("can't {right}"), &error).to_string()));
            }
            let error = failure::error("can't test a permission", &error);
            match error.kind() {
                ErrorKind::Misconfigured => denied.push(right),
                _ => return Err(error),
            }
        }
    }
    Ok(match denied.as_slice() {
        [] => Finding::fine("rights", "blobs can be read, written, leased and deleted"),
        ["delete blobs"] if store.keeps_blobs() => Finding::fine("rights", "blobs can be read, written and leased"),
        ["delete blobs"] => Finding::warning("rights", "blobs can't be deleted, so each lock leaves its blob behind")
            .advice("grant the permission to delete, or keep the blobs (keep-blobs=true)"),
        denied => Finding::problem("rights", format!("this program has no permission to {}", denied.join(", ")))
            .advice("grant the role Storage Blob Data Contributor, or use a SAS with the permissions rwdl"),
    })
}

/// Checks the permission to list locks.
async fn check_listing(store: &Store) -> Option<Finding> {
    let options = BlobContainerClientListBlobsOptions { maxresults: Some(1), ..inspect::list_options(store) };
    let container = store.container()?;
    let first_page = || async { container.list_blobs(Some(options.clone()))?.into_pages().try_next().await };
    match retry(store, first_page).await.answer {
        Ok(_) => Some(Finding::fine("list", "blobs can be listed")),
        Err(error) => Some(Finding::note("list", failure::error("locks can't be listed", &error).to_string())),
    }
}

/// Checks that the backend's default lease is finite. The finding gives no duration, because a lock or the URL option
/// `lease` can override the default.
fn check_lease_expiry(store: &Store) -> Finding {
    match store.options.lease {
        Some(_) => Finding::fine("lease", "a dead holder's lock is freed when its lease ends"),
        None => Finding::warning("lease", "the default lease never ends, so a dead holder's lock is never freed")
            .advice("use finite leases, or free such locks with pilotman release --force"),
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity;

    use super::*;

    #[test]
    fn immutability_policies_are_reported() {
        for (name, severity) in [
            ("x-ms-has-immutability-policy", Severity::Problem),
            ("x-ms-has-legal-hold", Severity::Problem),
            ("x-ms-immutable-storage-with-versioning-enabled", Severity::Warning),
        ] {
            for (value, severity) in [("true", severity), ("false", Severity::Fine)] {
                let mut headers = Headers::new();
                headers.insert(name, value);
                let finding = check_immutability(&headers);
                assert_eq!(finding.severity, severity, "{name}: {finding}");
            }
        }
        assert_eq!(check_immutability(&Headers::new()).severity, Severity::Fine);
    }
}
