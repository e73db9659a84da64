//! Finds out why the service rejects a credential, or soon will: a SAS that is not valid, or this machine's clock.

use azure_core::error::ErrorKind as SdkKind;
use azure_core::http::StatusCode;
use azure_core::http::headers::{HeaderName, Headers};
use azure_core::time::{OffsetDateTime, parse_rfc7231};
use pilotman_core::backend::{Finding, Severity};

use crate::options::Access;
use crate::sas::Sas;

/// When the service responded, by its own clock.
const DATE: HeaderName = HeaderName::from_static("date");
/// Azure rejects signatures that are older than this, in seconds.
const MAX_SIGNATURE_AGE: i64 = 15 * 60;
/// The clock skew, in seconds, that triggers a warning.
const CLOCK_SKEW_WARNING: i64 = 60;
/// Warn if a SAS expires within this time, in seconds.
const SAS_EXPIRY_WARNING: i64 = 7 * 24 * 60 * 60;

/// Returns why the service rejected the credential and what to do, if that is known. `doctor` can't report this as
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

pub(crate) fn error_headers(error: &azure_core::Error) -> Option<&Headers> {
    let SdkKind::HttpResponse { raw_response, .. } = error.kind() else { return None };
    Some(raw_response.as_ref()?.headers())
}

pub(crate) fn service_time(headers: &Headers) -> Option<OffsetDateTime> {
    parse_rfc7231(headers.get_optional_str(&DATE)?).ok()
}

pub(crate) fn check_sas(sas: &Sas, now: OffsetDateTime) -> Vec<Finding> {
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

pub(crate) fn check_clock(headers: &Headers, uses_shared_key: bool) -> Finding {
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
