//! Classifies service, network and credential failures, and converts them to pilotman errors.

use std::error::Error as StdError;

use azure_core::Error as SdkError;
use azure_core::error::ErrorKind as SdkKind;
use azure_core::http::StatusCode;
use pilotman_connect::tls_cause;
use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};

use crate::answer::{NotFromService, retry_after};

/// The maximum number of characters of external text to quote in an error.
const MAX_QUOTED_CHARS: usize = 300;

/// The status and the error code of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServiceError<'a> {
    pub(crate) status: u16,
    pub(crate) code: &'a str,
}

/// Returns the status and error code, if the error is a response from the service.
pub(crate) fn service_error(error: &SdkError) -> Option<ServiceError<'_>> {
    match error.kind() {
        SdkKind::HttpResponse { status, error_code, .. } => {
            Some(ServiceError { status: u16::from(*status), code: error_code.as_deref().unwrap_or_default() })
        }
        _ => None,
    }
}

/// Returns whether the service responded with one of these codes.
pub(crate) fn has_code(error: &SdkError, codes: &[&str]) -> bool {
    service_error(error).is_some_and(|response| codes.contains(&response.code))
}

/// Returns whether the blob doesn't exist. A response to `HEAD` has no body, so it might lack an error code.
pub(crate) fn is_missing_blob(error: &SdkError) -> bool {
    service_error(error).is_some_and(|response| response.status == 404 && matches!(response.code, "BlobNotFound" | ""))
}

/// Returns whether the service may have carried out a request that ended in a transient error.
pub(crate) fn may_have_taken_effect(error: &SdkError) -> bool {
    !matches!(error.kind(), SdkKind::Connection) && service_error(error).is_none_or(|response| response.status != 429)
}

/// Returns whether another lease blocks the blob.
pub(crate) fn is_leased(error: &SdkError) -> bool {
    has_code(error, &["LeaseAlreadyPresent", "LeaseIsBreakingAndCannotBeAcquired", "LeaseIsBreakingAndCannotBeChanged"])
}

/// Returns whether the lease named in the request no longer exists.
pub(crate) fn is_lease_lost(error: &SdkError) -> bool {
    let lease_codes = [
        "LeaseIdMismatchWithLeaseOperation",
        "LeaseIdMismatchWithBlobOperation",
        "LeaseNotPresentWithLeaseOperation",
        "LeaseNotPresentWithBlobOperation",
        "LeaseIsBrokenAndCannotBeRenewed",
        "LeaseIsBreakingAndCannotBeChanged",
        "LeaseLost",
    ];
    // A 404 status is not enough. The service omits the error code only in responses to `HEAD`, and requests that name
    // a lease don't use `HEAD`.
    has_code(error, &lease_codes)
        || has_code(error, &["BlobNotFound", "ResourceNotFound", "ContainerNotFound", "ContainerBeingDeleted"])
}

/// Returns whether the blob has changed since its properties were read.
pub(crate) fn is_changed(error: &SdkError) -> bool {
    service_error(error)
        .is_some_and(|response| response.status == 412 && matches!(response.code, "ConditionNotMet" | ""))
}

/// Returns whether the same request may succeed a moment later.
pub(crate) fn is_transient(error: &SdkError) -> bool {
    match error.kind() {
        SdkKind::HttpResponse { status, .. } => pilotman_core::unstable::retry::is_transient(u16::from(*status)),
        SdkKind::Connection => tls_problem(error).is_none(),
        SdkKind::Io => true,
        _ => false,
    }
}

/// Returns whether the error, or an SDK error that it wraps, is transient. If so, a failed request for an access token
/// is worth retrying.
pub(crate) fn has_transient_cause(error: &SdkError) -> bool {
    let inner = || error.get_ref().and_then(|inner| inner.downcast_ref::<SdkError>());
    is_transient(error) || inner().is_some_and(has_transient_cause)
}

fn is_not_from_service(error: &SdkError) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<NotFromService>())
}

/// Returns whether the credential may have caused the error. An administrator can fix such an error by granting a
/// permission or renewing a secret.
pub(crate) fn is_auth_failure(error: &SdkError) -> bool {
    matches!(error.kind(), SdkKind::Credential)
        || service_error(error).is_some_and(|response| matches!(response.status, 401 | 403))
}

/// Returns the error for a request that could not be signed, and so was not sent.
pub(crate) fn not_signed(error: Error) -> SdkError {
    let text = error.to_string();
    SdkError::with_error(SdkKind::Credential, error, text)
}

/// Returns the pilotman error that [`not_signed`] has wrapped. The SDK may have added more layers.
pub(crate) fn own_error(error: &SdkError) -> Option<&Error> {
    let inner = error.get_ref()?;
    inner.downcast_ref().or_else(|| own_error(inner.downcast_ref()?))
}

/// Converts an SDK error to a pilotman error. `action` is the failed action, such as "can't acquire the lease".
pub(crate) fn error(action: &str, error: &SdkError) -> Error {
    if let Some(source_error) = own_error(error) {
        return source_error.clone().with_effect(Effect::None);
    }
    match error.kind() {
        SdkKind::HttpResponse { status, .. } => {
            response_error(action, *status, service_error(error).map_or("", |response| response.code))
                .with_retry_after(retry_after(error))
        }
        SdkKind::Connection => match tls_problem(error) {
            Some((why, advice)) => Error::misconfigured(format!("{action}: {why}")).with_advice(advice),
            None => Error::unsent(format!("{action}: the service is unreachable{}", cause(error))),
        },
        SdkKind::Io if is_not_from_service(error) => Error::unavailable(format!("{action}{}", cause(error)))
            .with_advice("check whether a proxy, gateway or login page intercepts the requests")
            .with_retry_after(retry_after(error)),
        SdkKind::Io => Error::unavailable(format!("{action}: the connection failed{}", cause(error))),
        SdkKind::Credential if has_transient_cause(error) => {
            let why = printable(&error.to_string());
            // No effect: the access token is fetched before the storage request is sent.
            Error::unsent(format!("{action}: can't get an Entra ID token at the moment: {why}"))
        }
        SdkKind::Credential => {
            Error::misconfigured(format!("{action}: can't get an Entra ID token: {}", printable(&error.to_string())))
                .with_advice("check that this machine or its user has an identity with access to the container")
        }
        _ => Error::unavailable(format!("{action}: the response is invalid{}", cause(error))).retryable(false),
    }
}

fn response_error(action: &str, status: StatusCode, code: &str) -> Error {
    let status = u16::from(status);
    let name = if code.is_empty() { "no code" } else { code };
    let text = |why: &str| format!("{action}: {why} ({status} {})", printable(name));
    let error = match (status, code) {
        (404, "ContainerNotFound") => Error::misconfigured(text("the container doesn't exist"))
            .with_advice("create it, or set create-container=true"),
        (404, "ResourceNotFound") => Error::misconfigured(text("the service doesn't know the account or container"))
            .with_advice("check their names, and that the client has a credential"),
        (403, "KeyBasedAuthenticationNotPermitted") => {
            Error::misconfigured(text("the account doesn't accept its keys"))
                .with_advice("use auth=entra, or a user delegation SAS")
        }
        (409, "ContainerBeingDeleted") => Error::unavailable(text("the container is being deleted"))
            .with_advice("wait for half a minute, or use another container"),
        (409, "PublicAccessNotPermitted") => {
            Error::misconfigured(text("the request is anonymous")).with_advice("give the client a credential")
        }
        (_, "InsufficientAccountPermissions" | "AccountIsDisabled" | "ContainerDisabled") => {
            Error::misconfigured(text("the account or container is disabled or read-only"))
                .with_advice("use the account's primary endpoint, and check that the account and container are enabled")
        }
        (_, "AuthorizationPermissionMismatch") => {
            Error::misconfigured(text("the SAS or identity lacks the permission")).with_advice(
                "grant read, write, delete and list on the blobs: the role Storage Blob Data Contributor, or a SAS \
                 with the permissions rwdl",
            )
        }
        (_, "AuthorizationResourceTypeMismatch" | "AuthorizationServiceMismatch") => {
            Error::misconfigured(text("the account SAS lacks the permission for this kind of resource"))
                .with_advice("create it for the blob service (ss=b), and for containers and objects (srt=co)")
        }
        (_, "AuthorizationProtocolMismatch" | "AccountRequiresHttps") => {
            Error::misconfigured(text("the service requires TLS")).with_advice("use an endpoint with https://")
        }
        (401 | 403, _) => Error::misconfigured(text("the service rejects this account, key, SAS or identity"))
            .with_advice(
                "check that it is the right one, has not expired and has the necessary permissions, and that the \
                 account's firewall admits this machine; a shared key also needs a clock that is accurate to within \
                 15 minutes",
            ),
        (400, "InvalidResourceName" | "InvalidUri" | "OutOfRangeInput") => {
            Error::invalid_name(text("the service doesn't support this name for a blob"))
                .with_advice("let pilotman map names (names=dotnet or names=strict)")
        }
        (409, "BlobImmutableDueToPolicy" | "BlobImmutableDueToLegalHold") => {
            Error::misconfigured(text("a policy protects the blob from changes"))
                .with_advice("use a container without immutability policies and legal holds")
        }
        (400, "InvalidHeaderValue") => {
            Error::misconfigured(text("the service rejects a header, probably the API version"))
                .with_advice("update the emulator, or start Azurite with --skipApiVersionCheck")
        }
        (400 | 404 | 405, _) | (409, "BlobArchived" | "BlobUsesCustomerSpecifiedEncryption")
            if code != "BlobNotFound" =>
        {
            Error::misconfigured(text("the service doesn't support this request")).with_advice(
                "check that the endpoint is a blob endpoint, and that the blob is neither archived nor encrypted with \
                 a customer-provided key",
            )
        }
        (503, _) | (429, _) => Error::unavailable(text("the service is busy")),
        (408 | 500..=599, _) => Error::unavailable(text("the service failed")),
        _ => Error::unavailable(text("the service rejects the request")).retryable(false),
    };
    // A rejected request had no effect, but an aborted one may have taken effect.
    let is_rejected = (400..=499).contains(&status) && status != 408;
    error.with_effect(Effect::none_if(is_rejected))
}

/// Returns `: ` followed by the error's innermost cause. Returns an empty string if there is no cause, or if it is a
/// `reqwest` error: those quote the URL, which can contain a shared access signature (SAS).
fn cause(error: &SdkError) -> String {
    innermost(error).map_or_else(String::new, |cause| format!(": {}", printable(&cause)))
}

fn innermost(error: &SdkError) -> Option<String> {
    let mut inner: &(dyn StdError + 'static) = error.get_ref()?;
    while let Some(next) = inner.source() {
        inner = next;
    }
    if inner.is::<reqwest::Error>() { None } else { Some(inner.to_string()) }
}

/// Returns the cause and the advice for a TLS failure that a retry can't fix.
pub(crate) fn tls_problem(error: &SdkError) -> Option<(String, &'static str)> {
    match tls_cause(error.get_ref()?)? {
        rustls::Error::InvalidCertificate(why) => Some((
            format!("the certificate of the service is not trusted: {}", printable(&why.to_string())),
            "set its certificate authority (ca-file), and connect with the host name in the certificate",
        )),
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            Some(("the endpoint doesn't use TLS".to_owned(), "check its scheme and port"))
        }
        _ => None,
    }
}

/// Truncates external text and escapes its control characters.
pub(crate) fn printable(text: &str) -> String {
    pilotman_core::backend::printable(text, MAX_QUOTED_CHARS)
}

#[cfg(test)]
mod tests {
    use pilotman_core::ErrorKind;

    use super::*;

    fn http(status: u16, code: &str) -> SdkError {
        let status = StatusCode::from(status);
        let error_code = Some(code.to_owned()).filter(|code| !code.is_empty());
        SdkKind::HttpResponse { status, error_code, raw_response: None }.into_error()
    }

    #[test]
    fn response_determines_error_kind_and_its_code_is_quoted() {
        for (status, code, kind, has_no_effect) in [
            (403, "AuthenticationFailed", ErrorKind::Misconfigured, true),
            (401, "", ErrorKind::Misconfigured, true),
            (404, "ContainerNotFound", ErrorKind::Misconfigured, true),
            (409, "ContainerBeingDeleted", ErrorKind::Unavailable, true),
            (400, "InvalidResourceName", ErrorKind::InvalidName, true),
            (503, "ServerBusy", ErrorKind::Unavailable, false),
            (500, "OperationTimedOut", ErrorKind::Unavailable, false),
            (418, "Teapot", ErrorKind::Unavailable, true),
        ] {
            let error = error("can't test", &http(status, code));
            assert_eq!((error.kind(), error.has_no_effect()), (kind, has_no_effect), "{error}");
            assert!(error.to_string().contains(code), "{error}");
        }
        assert!(!error("can't test", &http(418, "")).is_retryable());
    }

    #[test]
    fn error_codes_are_classified() {
        assert!(is_leased(&http(409, "LeaseAlreadyPresent")));
        assert!(
            is_lease_lost(&http(409, "LeaseIdMismatchWithLeaseOperation")) && is_lease_lost(&http(404, "BlobNotFound"))
        );
        assert!(is_missing_blob(&http(404, "")) && !is_missing_blob(&http(404, "ContainerNotFound")));
        assert!(is_changed(&http(412, "ConditionNotMet")) && !is_changed(&http(412, "LeaseLost")));
        assert!(is_transient(&http(503, "")) && !is_transient(&http(409, "")));
        assert!(is_transient(&SdkKind::Io.into_error()) && !is_transient(&SdkKind::Credential.into_error()));
    }

    #[test]
    fn url_with_signature_is_not_shown() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        // Nothing listens on port 1 of this machine.
        let refused = runtime.block_on(client.get("http://127.0.0.1:1/x?sig=hunter2").send()).unwrap_err();
        assert!(refused.to_string().contains("hunter2"), "the original error should contain the signature: {refused}");
        let error = error("can't test", &SdkError::with_error(SdkKind::Connection, refused, "failed"));
        assert!(!error.to_string().contains("hunter2") && error.has_no_effect(), "{error}");
    }
}
