//! Classifies and converts the errors of `object_store`.

use std::error::Error as StdError;
use std::time::Duration;

use object_store::Error as Cause;
use object_store::client::{HttpError, HttpErrorKind};
use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect, printable};
use pilotman_core::unstable::retry;

use crate::client::Reply;

pub(crate) const CREDENTIALS_ADVICE: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or run with a role; \
    for a profile, use `aws configure export-credentials --format env`";

/// How much of the server's message an error quotes.
const MAX_MESSAGE_CHARS: usize = 500;
/// After a race, several connections in the pool can be closing at once.
const MAX_RESENDS: usize = 8;

/// The errors that pass although their status is 400. The last three come from the token service, and AWS's own clients
/// retry them too.
const TRANSIENT_CODES: [&str; 4] = ["RequestTimeout", "Throttling", "IDPCommunicationError", "InvalidIdentityToken"];

/// Whether a read failed because the object doesn't exist.
pub(crate) fn is_absent(cause: &Cause, reply: &Reply) -> bool {
    matches!(cause, Cause::NotFound { .. }) && !is_other_404(cause, reply)
}

/// Whether a write lost to another one. S3 answers 412, or 409 if the two writes overlap.
pub(crate) fn is_conflict(cause: &Cause, reply: &Reply) -> bool {
    matches!(cause, Cause::Precondition { .. } | Cause::AlreadyExists { .. }) && !is_other_404(cause, reply)
}

/// Whether a 404 is about something other than the object, such as the bucket or the route of a proxy.
fn is_other_404(cause: &Cause, reply: &Reply) -> bool {
    let text = cause.to_string();
    text.contains("<Code>NoSuchBucket<") || reply.status() == Some(404) && !text.contains("<Code>NoSuchKey<")
}

fn sources(cause: &Cause) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(cause.source(), |cause| (*cause).source())
}

fn transport_failure(cause: &Cause) -> Option<HttpErrorKind> {
    sources(cause).find_map(|cause| cause.downcast_ref::<HttpError>()).map(HttpError::kind)
}

fn is_broken_connection(cause: &Cause) -> bool {
    use HttpErrorKind::{Interrupted, Request, Unknown};
    matches!(transport_failure(cause), Some(Request | Interrupted | Unknown))
}

/// Sends a request again if its connection breaks before the answer. MinIO closes the connection after a failed
/// condition without saying so, and the client has often reused it by then.
///
/// Never use this to write a lock. The protocol must learn that the first write may have been applied.
pub(crate) async fn on_live_connection<T: Send, F>(send: impl Fn() -> F + Send) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>> + Send,
{
    let mut outcome = send().await;
    for _ in 0..MAX_RESENDS {
        if !outcome.as_ref().is_err_and(is_broken_connection) {
            break;
        }
        match send().await {
            // This error would claim that nothing was sent.
            Err(cause) if transport_failure(&cause) == Some(HttpErrorKind::Connect) => break,
            next => outcome = next,
        }
    }
    outcome
}

/// Like [`failure`], outside [`on_live_connection`]. It leaves the retry after a broken connection to the protocol.
pub(crate) fn single_failure(cause: Cause, reply: &Reply) -> Error {
    let is_broken = is_broken_connection(&cause);
    let error = failure(cause, reply);
    if is_broken && error.is_retryable() { error.with_retry_after(Some(Duration::ZERO)) } else { error }
}

pub(crate) fn failure(cause: Cause, reply: &Reply) -> Error {
    if let Some(tls) = pilotman_connect::tls_cause(&cause) {
        let error = pilotman_connect::tls_error(&"the object store", tls);
        // The error can also end a connection that has carried the request.
        return error
            .with_advice("check the endpoint; SSL_CERT_FILE names other authorities")
            .with_effect(Effect::Unknown);
    }
    let text = cause.to_string();
    if let Some(kind) = transport_failure(&cause) {
        let reason = sources(&cause).last().map(ToString::to_string).unwrap_or_default();
        let error = if text.contains("/latest/api/token") {
            Error::unavailable("no AWS credentials are set, and the instance's metadata service doesn't answer")
                .with_advice(CREDENTIALS_ADVICE)
        } else {
            Error::unavailable(format!("can't reach the object store ({reason})"))
        };
        return error.with_source(cause).with_effect(Effect::none_if(kind == HttpErrorKind::Connect));
    }
    // The rest of an error document can quote the request, with its session token.
    let element = |name: &str| text.split_once(&format!("<{name}>"))?.1.split('<').next();
    let code = element("Code").unwrap_or_default();
    let message = match element("Message") {
        Some(message) => format!("the object store answered {code}: {}", message.trim_end_matches('.')),
        None => format!("the object store failed: {}", text.split('<').next().unwrap_or_default()),
    };
    let message = printable(&message, MAX_MESSAGE_CHARS);
    let refused = |advice: &'static str| Error::misconfigured(message.clone()).with_advice(advice);
    // Listings, requests for credentials and a user's own store fill no `reply`.
    let status = reply.status().or_else(|| text.split_once("status code: ")?.1.get(..3)?.parse().ok());
    match (&cause, reply.status()) {
        _ if code == "NoSuchBucket" => refused("create the bucket"),
        _ if TRANSIENT_CODES.contains(&code) || status.is_some_and(retry::is_transient) => Error::unavailable(message)
            .with_effect(Effect::none_if(reply.status() == Some(429)))
            .with_retry_after(Some(reply.requested_pause())),
        (Cause::PermissionDenied { .. } | Cause::Unauthenticated { .. }, _) => {
            refused("check the credentials, and allow s3:GetObject, s3:PutObject and s3:ListBucket")
        }
        (Cause::NotImplemented { .. } | Cause::NotSupported { .. }, _) | (_, Some(501)) => {
            refused("use a store that supports conditional writes")
        }
        (_, Some(300..=400)) => refused("check the region, the endpoint and the credentials"),
        _ => Error::unavailable(message),
    }
}
