//! Sends requests to the API server, and converts failures.
//!
//! The workarounds here are for `kube` 5.0.0.

use std::error::Error as _;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use futures_util::future::{Either, select};
use http::{Method, Request, Response};
use kube::client::{AuthError, Body};
use pilotman_core::backend::{BackendError, Effect, printable};
use pilotman_core::unstable::retry;
use pilotman_core::{Error, Result};
use serde_json::Value;
use tokio::sync::oneshot;

use crate::pool::{CurrentPool, PLUGIN_TIMEOUT, Pool};

/// How much of the server's message an error quotes.
const MAX_MESSAGE_CHARS: usize = 500;

/// A client and the namespace of its Leases.
pub(crate) struct Api {
    pub(crate) pool: CurrentPool,
    pub(crate) namespace: String,
}

/// A response of the server. `kube::Api` would hide the `Date` header.
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) date: Option<SystemTime>,
    retry_after: Option<Duration>,
    body: Value,
}

impl Api {
    /// Returns the path of the Leases.
    pub(crate) fn leases(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace)
    }

    /// Sends a request. If the credentials are refused, it has had no effect, so it is repeated once with new ones.
    pub(crate) async fn send(&self, method: Method, path: String, body: Option<Value>) -> Result<Answer> {
        let request = request(method, path, body)?;
        let pool = self.pool.get().await?;
        let answer = pool.detect_silence(exchange(&pool, request.clone())).await?;
        if answer.status != 401 || !pool.expire_credentials() {
            return Ok(answer);
        }
        let pool = self.pool.get().await?;
        pool.detect_silence(exchange(&pool, request)).await
    }
}

async fn exchange(pool: &Pool, request: Request<Vec<u8>>) -> Result<Answer> {
    let (head, body) = send_detached(pool, request.map(Body::from)).await?.into_parts();
    let body = body.collect_bytes().await.map_err(failure)?;
    let header = |name: &'static str| head.headers.get(name)?.to_str().ok();
    let parse_date = |text: &str| httpdate::parse_http_date(text).ok();
    let status = head.status.as_u16();
    let date = header("date").and_then(parse_date);
    let retry_after = retry::is_transient(status).then(|| retry::requested_pause(header, parse_date));
    // The error page of a proxy is not JSON.
    Ok(Answer { status, date, retry_after, body: serde_json::from_slice(&body).unwrap_or_default() })
}

/// Lets a request outlive its caller. It may be waiting for a slow credential plugin, and kube keeps the new token
/// only if the request is still there. The protocol is safe against the late write.
async fn send_detached(pool: &Pool, request: Request<Body>) -> Result<Response<Body>> {
    let client = pool.client.clone();
    let (mut sender, receiver) = oneshot::channel();
    tokio::spawn(async move {
        let abandoned = async {
            sender.closed().await;
            tokio::time::sleep(PLUGIN_TIMEOUT).await;
        };
        let outcome = match select(pin!(client.send(request)), pin!(abandoned)).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => return,
        };
        // This fails only if the caller has gone.
        let _ = sender.send(outcome);
    });
    let outcome = receiver.await.map_err(|_| Error::unavailable("the request to the API server was cancelled"))?;
    // The token file may have gained a line break, which kube doesn't remove.
    if let Err(kube::Error::Service(cause)) = &outcome
        && let Some(AuthError::InvalidBearerToken(_)) = cause.downcast_ref()
    {
        pool.expire_credentials();
    }
    outcome.map_err(failure)
}

pub(crate) fn request(method: Method, path: String, body: Option<Value>) -> Result<Request<Vec<u8>>> {
    let request = Request::builder().method(method).uri(path).header("content-type", "application/json");
    request
        .body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())
        .map_err(|error| Error::misconfigured("can't build a request for the API server").with_source(error))
}

impl Answer {
    /// Whether the API server itself reports that the Lease doesn't exist.
    pub(crate) fn is_absent(&self) -> bool {
        self.status == 404 && self.body["details"]["kind"] == "leases"
    }

    pub(crate) fn is_conflict(&self) -> bool {
        self.status == 409 && self.body["kind"] == "Status"
    }

    /// Returns the cursor of a listing's next page.
    pub(crate) fn cursor(&self) -> Option<String> {
        self.body["metadata"]["continue"].as_str().filter(|cursor| !cursor.is_empty()).map(str::to_owned)
    }

    /// Returns the server's time, which a read needs.
    pub(crate) fn now(&self) -> Result<SystemTime> {
        self.date.ok_or_else(|| {
            Error::misconfigured("the API server's answer has no Date header").with_advice("let the proxy forward it")
        })
    }

    /// Returns the body of a successful response.
    pub(crate) fn into_body(self) -> Result<Value> {
        if (200..300).contains(&self.status) {
            return Ok(self.body);
        }
        let reason = printable(self.body["message"].as_str().unwrap_or("no reason given"), MAX_MESSAGE_CHARS);
        let message = format!("the API server answered {}: {reason}", self.status);
        let refused = |advice: &'static str| Error::misconfigured(message.clone()).with_advice(advice);
        Err(match self.status {
            401 => refused("renew the credentials in the kubeconfig, or check the pod's service account"),
            403 => refused("grant the verb on leases with a Role; `pilotman doctor` lists the missing ones"),
            404 if self.body["details"]["kind"] == "namespaces" => refused("create the namespace, or name another"),
            400 | 413 | 422 => refused("check the cluster's admission policies"),
            status => Error::unavailable(message)
                .with_effect(Effect::none_if(status == 429))
                .with_retry_after(self.retry_after),
        })
    }
}

/// Converts the error of a request that got no answer.
pub(crate) fn failure(error: kube::Error) -> Error {
    let auth = match &error {
        kube::Error::Auth(cause) => Some(cause),
        // A failed refresh of the token.
        kube::Error::Service(cause) => cause.downcast_ref::<AuthError>(),
        _ => None,
    };
    // The text of these errors quotes the plugin's environment and output, which may be secret.
    if let Some(AuthError::AuthExecRun { .. } | AuthError::AuthExecParse(_)) = auth {
        return Error::unsent("the credential plugin of the kubeconfig failed")
            .with_advice("run `kubectl get leases` to see why");
    }
    if let Some(cause) = pilotman_connect::tls_cause(&error) {
        let error = pilotman_connect::tls_error(&"the API server", cause);
        // The error can also end a connection that has carried the request.
        return error
            .with_advice("check the server and the certificates in the kubeconfig")
            .with_effect(Effect::Unknown);
    }
    let transport = match &error {
        _ if auth.is_some() => return Error::misconfigured("can't get the credentials").with_source(error),
        kube::Error::ProxyProtocolUnsupported { .. } | kube::Error::ProxyProtocolDisabled { .. } => {
            return Error::misconfigured("can't use a proxy with this kubeconfig").with_source(error).with_advice(
                "add the server to NO_PROXY and unset proxy-url, or do without tls-server-name, \
                 insecure-skip-tls-verify and plugins that return a certificate",
            );
        }
        kube::Error::Service(cause) => cause.downcast_ref::<reqwest::Error>(),
        _ => None,
    };
    let is_unsent = transport.is_some_and(reqwest::Error::is_connect);
    // A broken connection is worth a new one. A server that is down fails at once.
    let retry_after = (transport.is_some() && !is_unsent).then_some(Duration::ZERO);
    let reason = std::iter::successors(error.source(), |cause| (*cause).source()).last().map(ToString::to_string);
    Error::unavailable(format!("can't reach the API server ({})", reason.unwrap_or_default()))
        .with_source(error)
        .with_effect(Effect::none_if(is_unsent))
        .with_retry_after(retry_after)
}
