//! Distinguishes the service's responses from those of a proxy, gateway or login page. A response that is not from the
//! service can have any status and says nothing about a lock, so it counts as a transient failure.

use std::fmt;
use std::time::{Duration, SystemTime};

use azure_core::Error as SdkError;
use azure_core::error::ErrorKind as SdkKind;
use azure_core::http::headers::{ERROR_CODE, HeaderName, Headers};
use azure_core::http::{Etag, Response, StatusCode};
use azure_core::time::parse_rfc7231;
use pilotman_core::unstable::retry;

/// The service sends this header with every response.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-ms-request-id");
const LEASE_ID: HeaderName = HeaderName::from_static("x-ms-lease-id");

/// The result of an SDK request.
pub(crate) type Answer<T> = azure_core::Result<T>;

/// A response that didn't come from the service, or that belongs to another request.
#[derive(Debug)]
pub(crate) struct NotFromService {
    status: StatusCode,
    retry_after: Option<Duration>,
}

impl fmt::Display for NotFromService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a proxy, gateway or login page responded instead of Azure Storage ({})", u16::from(self.status))
    }
}

impl std::error::Error for NotFromService {}

/// Returns the error for a response that is not from the service. `status` is the status of that response.
fn not_from_service(status: StatusCode, retry_after: Option<Duration>) -> SdkError {
    // Use the same error kind as for a broken connection, since the request may have reached the service.
    SdkError::with_error(SdkKind::Io, NotFromService { status, retry_after }, "the response is not from the service")
}

/// Passes the service's own responses and errors through. Any other response becomes [`NotFromService`].
pub(crate) fn require_service_reply<T, F>(answer: Answer<Response<T, F>>) -> Answer<Response<T, F>> {
    let answer = answer.map_err(reclassify_proxy_error)?;
    if is_from_service(answer.headers()) { Ok(answer) } else { Err(not_from_service(answer.status(), None)) }
}

/// Returns the response if it is from the service and echoes the lease id `id`.
pub(crate) fn require_lease<T, F>(id: &str, answer: Answer<Response<T, F>>) -> Answer<Response<T, F>> {
    let answer = require_service_reply(answer)?;
    match answer.headers().get_optional_str(&LEASE_ID) {
        Some(returned_id) if returned_id.eq_ignore_ascii_case(id) => Ok(answer),
        _ => Err(not_from_service(answer.status(), None)),
    }
}

/// Returns the ETag of an upload. A response without an ETag counts as not from the service.
pub(crate) fn require_upload(etag: Answer<Option<Etag>>) -> Answer<String> {
    etag.map_err(reclassify_proxy_error)?.map(String::from).ok_or_else(|| not_from_service(StatusCode::Created, None))
}

/// Returns the ETag of a download, if the response has one and is from the service.
pub(crate) fn require_download(headers: &Headers, etag: Option<Etag>) -> Answer<Etag> {
    etag.filter(|_| is_from_service(headers)).ok_or_else(|| not_from_service(StatusCode::Ok, None))
}

/// Converts an error response that didn't come from the service to [`NotFromService`].
pub(crate) fn reclassify_proxy_error(error: SdkError) -> SdkError {
    match error.kind() {
        SdkKind::HttpResponse { status, raw_response: Some(raw), .. } if !is_from_service(raw.headers()) => {
            not_from_service(*status, retry_after(&error))
        }
        _ => error,
    }
}

/// Returns the shortest pause before a retry, if the service or a gateway has answered with a transient status.
pub(crate) fn retry_after(error: &SdkError) -> Option<Duration> {
    let SdkKind::HttpResponse { status, raw_response, .. } = error.kind() else {
        return error.get_ref()?.downcast_ref::<NotFromService>()?.retry_after;
    };
    let header = |name: &'static str| raw_response.as_ref()?.headers().get_optional_str(&HeaderName::from_static(name));
    let parse_date = |text: &str| parse_rfc7231(text).ok().map(SystemTime::from);
    retry::is_transient(u16::from(*status)).then(|| retry::requested_pause(header, parse_date))
}

fn is_from_service(headers: &Headers) -> bool {
    [REQUEST_ID, ERROR_CODE].iter().any(|name| headers.get_optional_str(name).is_some_and(|value| !value.is_empty()))
}

#[cfg(test)]
mod tests {
    use azure_core::http::{NoFormat, RawResponse};

    use super::*;
    use crate::failure;

    const ID: &str = "0000000a-0000-0000-0000-00000000000b";

    fn headers(given: &[(&'static str, &'static str)]) -> Headers {
        let mut headers = Headers::new();
        for (name, value) in given {
            headers.insert(*name, *value);
        }
        headers
    }

    fn success(given: &[(&'static str, &'static str)]) -> Answer<Response<(), NoFormat>> {
        Ok(RawResponse::from_bytes(StatusCode::Ok, headers(given), Vec::new()).into())
    }

    fn refusal(status: StatusCode, given: &[(&'static str, &'static str)]) -> Answer<Response<(), NoFormat>> {
        let raw_response = Some(Box::new(RawResponse::from_bytes(status, headers(given), b"<html>".to_vec())));
        Err(SdkKind::HttpResponse { status, error_code: Some("404".to_owned()), raw_response }.into_error())
    }

    #[test]
    fn success_must_come_from_the_service() {
        assert!(require_service_reply(success(&[("x-ms-request-id", "1")])).is_ok());
        for given in [&[][..], &[("content-type", "text/html")], &[("x-ms-request-id", "")]] {
            let error = require_service_reply(success(given)).unwrap_err();
            assert!(failure::is_transient(&error) && failure::may_have_taken_effect(&error), "{given:?}: {error}");
            let error = failure::error("can't renew the lease", &error);
            assert!(error.is_retryable() && !error.has_no_effect(), "{error}");
            assert!(error.to_string().contains("instead of Azure Storage (200)"), "{error}");
        }
    }

    #[test]
    fn lease_response_must_echo_the_lease_id() {
        let service_headers = |id| [("x-ms-request-id", "1"), ("x-ms-lease-id", id)];
        assert!(require_lease(ID, success(&service_headers(ID))).is_ok());
        assert!(require_lease(ID, success(&service_headers("0000000A-0000-0000-0000-00000000000B"))).is_ok());
        for given in [
            &[("x-ms-request-id", "1")][..],
            &service_headers("0000000a-0000-0000-0000-00000000000c"),
            &service_headers(ID)[1..],
        ] {
            assert!(require_lease(ID, success(given)).is_err(), "{given:?}");
        }
    }

    #[test]
    fn only_service_can_report_missing_blob_or_permission() {
        for status in [StatusCode::NotFound, StatusCode::Forbidden, StatusCode::PreconditionFailed] {
            let error = require_service_reply(refusal(status, &[("content-type", "text/html")])).unwrap_err();
            assert!(failure::is_transient(&error) && failure::service_error(&error).is_none(), "{error}");
            let error = require_service_reply(refusal(status, &[("x-ms-request-id", "1")])).unwrap_err();
            assert!(
                failure::service_error(&error).is_some_and(|response| response.status == u16::from(status)),
                "{error}"
            );
        }
    }
}
