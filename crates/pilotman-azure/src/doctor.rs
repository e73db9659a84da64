//! Checks that a container is configured safely for locks. Changes no blob: to test permissions, it sends requests for
//! one that doesn't exist.

use std::sync::atomic::Ordering;
use std::time::Duration;

use azure_core::error::ErrorKind as SdkKind;
use azure_core::http::StatusCode;
use azure_core::http::headers::{HeaderName, Headers};
use azure_core::time::{OffsetDateTime, parse_rfc7231};
use azure_storage_blob::models::BlobContainerClientListBlobsOptions;
use futures_util::{FutureExt, TryStreamExt};
use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{ErrorKind, Result};

use crate::answer::require_service_reply;
use crate::blob::Metadata;
use crate::failure;
use crate::hold::lease_id;
use crate::inspect;
use crate::options::{Access, BlobLocation};
use crate::retry::retry;
use crate::sas::Sas;
use crate::store::{Store, with_timeout};

/// An ETag that no blob has.
const IMPOSSIBLE_ETAG: &str = "\"0x0\"";
const HAS_POLICY: HeaderName = HeaderName::from_static("x-ms-has-immutability-policy");
const HAS_LEGAL_HOLD: HeaderName = HeaderName::from_static("x-ms-has-legal-hold");
const HAS_VERSION_POLICIES: HeaderName = HeaderName::from_static("x-ms-immutable-storage-with-versioning-enabled");
/// When the service responded, by its own clock.
const DATE: HeaderName = HeaderName::from_static("date");
/// The time limit for the first request. If that request fails, no others are sent.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Azure rejects signatures that are older than this, in seconds.
const MAX_SIGNATURE_AGE: i64 = 15 * 60;
/// The clock skew, in seconds, that triggers a warning.
const CLOCK_SKEW_WARNING: i64 = 60;
/// Warn if a SAS expires within this time, in seconds.
const SAS_EXPIRY_WARNING: i64 = 7 * 24 * 60 * 60;

/// Checks the container's configuration and returns the findings.
pub(crate) async fn diagnose(store: &Store) -> Result<Vec<Finding>> {
    with_timeout(store, FIRST_REQUEST_TIMEOUT, inspect::check(store)).await?;
    let mut findings = vec![Finding::fine("use", "the container is reachable and usable")];
    findings.push(check_transport(store));
    let (container, headers) = check_container(store).await;
    findings.extend(check_credential(store, headers.as_ref()));
    findings.push(container);
    findings.extend(headers.map(|headers| check_clock(&headers, matches!(store.options.access, Access::Key(_)))));
    findings.push(check_soft_delete(store).await);
    findings.push(check_permissions(store).await?);
    findings.extend(check_listing(store).await);
    findings.push(check_lease_expiry(store));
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

/// Returns why the service rejected the credential and what to do, if that is known. [`diagnose`] can't report this as
/// a finding, because a rejected credential makes it fail at its first request.
pub(crate) fn explain_rejection(access: &Access, error: &azure_core::Error) -> Option<String> {
    let headers = error_headers(error).filter(|_| error.http_status() == Some(StatusCode::Forbidden))?;
    let findings = match access {
        Access::Sas(sas) => check_sas(&sas.read().ok()?, service_time(headers).unwrap_or_else(OffsetDateTime::now_utc)),
        Access::Key(_) => vec![check_clock(headers, true)],
        Access::Identity(_) | Access::None => return None,
    };
    let problem = findings.into_iter().find(|finding| finding.severity == Severity::Problem)?;
    Some(format!("{}; {}", problem.what, problem.advice?))
}

fn error_headers(error: &azure_core::Error) -> Option<&Headers> {
    let SdkKind::HttpResponse { raw_response, .. } = error.kind() else { return None };
    Some(raw_response.as_ref()?.headers())
}

fn service_time(headers: &Headers) -> Option<OffsetDateTime> {
    parse_rfc7231(headers.get_optional_str(&DATE)?).ok()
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
            .advice("make the client time out within a few seconds, since a lease lasts 15 s to 60 s");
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

fn check_sas(sas: &Sas, now: OffsetDateTime) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.push(match sas.expires().map(|end| (end - now).whole_seconds()) {
        None => Finding::note("sas", "a stored access policy sets the expiry of the SAS, which is unknown here"),
        Some(left) if left <= 0 => Finding::problem("sas", "the SAS has expired").advice("create a new one"),
        Some(left) if left < SAS_EXPIRY_WARNING => {
            Finding::warning("sas", format!("the SAS expires in {} hours", left / 3600))
                .advice("replace it in time: after its expiry, leases can't be renewed and holds are lost")
        }
        Some(left) => Finding::fine("sas", format!("the SAS expires in {} days", left / 86_400)),
    });
    if sas.starts().is_some_and(|start| start > now) {
        findings.push(Finding::problem("sas", "the SAS is not valid yet").advice("check that the clocks agree"));
    }
    match sas.missing_permissions("rwd") {
        Some(missing) if missing.contains(['r', 'w']) => findings.push(
            Finding::problem("rights", format!("the SAS lacks the permissions '{missing}'"))
                .advice("use a SAS with the permissions rwdl"),
        ),
        _ => {}
    }
    if sas.is_for_one_blob() {
        findings.push(Finding::warning("sas", "the SAS is for one blob, so locks of other names fail"));
    }
    findings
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

fn check_clock(headers: &Headers, uses_shared_key: bool) -> Finding {
    let Some(time) = service_time(headers) else {
        return Finding::note("clock", "the service doesn't report its time");
    };
    let service_ahead_by = (time - OffsetDateTime::now_utc()).whole_seconds();
    // Allow one second of error, because the service reports whole seconds.
    let skew = service_ahead_by.abs() - 1;
    let side = if service_ahead_by > 0 { "behind" } else { "ahead of" };
    let what = format!("this machine's clock is {} s {side} the service's clock", service_ahead_by.abs());
    match skew {
        ..=2 => Finding::fine("clock", "this machine's clock agrees with the service's clock"),
        _ if skew >= MAX_SIGNATURE_AGE && uses_shared_key => {
            Finding::problem("clock", what + ", so the service rejects signed requests").advice("correct the clock")
        }
        _ if skew >= CLOCK_SKEW_WARNING => Finding::warning("clock", what).advice(
            "correct the clock: the skew shifts the times at which a SAS starts and expires, and the service rejects \
             signatures once the skew reaches 15 minutes",
        ),
        _ => Finding::note("clock", what),
    }
}

/// Checks whether deleted blobs are kept for a while.
async fn check_soft_delete(store: &Store) -> Finding {
    const ADVICE: &str = "keep the blobs (keep-blobs=true), or disable soft delete for this account";
    if store.keeps_blobs() {
        return Finding::fine("soft delete", "the blobs of locks are never deleted");
    }
    let Some(service) = store.service() else {
        return Finding::note("soft delete", "can't check soft delete with a client that the program supplies")
            .advice(ADVICE);
    };
    let answer = retry(store, || service.get_properties(None).map(require_service_reply)).await.answer;
    let policy = match answer.and_then(|found| found.into_model()) {
        Ok(properties) => properties.delete_retention_policy,
        Err(error) => {
            let why = why_unreadable("service", &error);
            return Finding::note("soft delete", format!("can't check soft delete: {why}")).advice(ADVICE);
        }
    };
    match policy.filter(|policy| policy.enabled == Some(true)) {
        None => Finding::fine("soft delete", "soft delete is disabled"),
        Some(policy) => Finding::warning(
            "soft delete",
            format!("each release leaves a deleted blob for {} days, which costs storage", policy.days.unwrap_or(0)),
        )
        .advice(ADVICE),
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
    use azure_core::time::to_rfc7231;

    use super::*;

    #[test]
    fn clock_difference_sets_severity() {
        for (offset, uses_shared_key, severity) in [
            (0, true, Severity::Fine),
            (30, true, Severity::Note),
            (-120, true, Severity::Warning),
            (3600, true, Severity::Problem),
            (-3600, false, Severity::Warning),
        ] {
            let mut headers = Headers::new();
            headers
                .insert(DATE, to_rfc7231(&(OffsetDateTime::now_utc() + azure_core::time::Duration::seconds(offset))));
            let finding = check_clock(&headers, uses_shared_key);
            assert_eq!(finding.severity, severity, "{offset}: {finding}");
            assert!(offset <= 1 || finding.what.contains("behind"), "{finding}");
        }
        assert_eq!(check_clock(&Headers::new(), true).severity, Severity::Note);
    }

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

    #[test]
    fn sas_expiry_and_permissions_are_checked() {
        let now = azure_core::time::parse_rfc3339("2026-01-01T00:00:00Z").unwrap();
        for (text, severity) in [
            ("se=2025-12-31", Severity::Problem),
            ("se=2026-01-03&sp=rwd", Severity::Warning),
            ("se=2027-01-01&sp=rwd", Severity::Fine),
            ("si=policy", Severity::Note),
            ("se=2027-01-01&sp=r", Severity::Problem),
            ("se=2027-01-01&sp=rwd&st=2026-06-01", Severity::Problem),
            ("se=2027-01-01&sp=rwd&sr=b", Severity::Warning),
        ] {
            let sas = Sas::parse(&format!("sv=1&sig=x&{text}")).unwrap();
            let worst = check_sas(&sas, now).into_iter().map(|finding| finding.severity).max();
            assert_eq!(worst, Some(severity), "{text}");
        }
    }
}
