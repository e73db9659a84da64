//! Caches Entra ID tokens and refreshes them in the background before they expire. While the cached token is valid, a
//! slow or failing credential delays no storage request. The SDK alone would make storage requests wait for a refresh
//! during a token's last five minutes.
//!
//! The workarounds here are for `azure_core` 1.1.0.

use std::fmt;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use azure_core::Error as SdkError;
use azure_core::credentials::{AccessToken, TokenCredential, TokenRequestOptions};
use azure_core::error::ErrorKind as SdkKind;
use azure_core::time::OffsetDateTime;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use pilotman_core::unstable::{lock, logs};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::failure;

/// How long before its expiry a token is refreshed.
const REFRESH_BEFORE: Duration = Duration::from_secs(5 * 60);
/// A token is sent only if it stays valid for longer than this.
const MIN_VALIDITY: Duration = Duration::from_secs(5);
/// The time limit for a refresh while the last token is valid.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for a refresh if there is no valid token. Developer tools such as the Azure CLI take several seconds.
const NO_TOKEN_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause between refreshes while the last token is valid.
const REFRESH_PAUSE: Duration = Duration::from_secs(10);
/// The pause between refreshes if there is no valid token.
const NO_TOKEN_PAUSE: Duration = Duration::from_secs(1);

type Answer = Result<AccessToken, Arc<SdkError>>;
/// A running request to the credential, shared by all callers that wait for it.
type SharedRequest = Shared<BoxFuture<'static, Answer>>;

/// A cache of Entra ID tokens that refreshes them in the background.
pub(crate) struct Bearer {
    credential: Arc<dyn TokenCredential>,
    /// The user's `connect-timeout`, or zero. A refresh gets at least this long.
    connect_timeout: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The scopes of the token.
    scopes: Vec<String>,
    token: Option<AccessToken>,
    /// Whether the service has rejected the token.
    is_rejected: bool,
    request: Option<SharedRequest>,
    /// When the credential last responded.
    answered_at: Option<OffsetDateTime>,
    /// The error of the last request to the credential, if it failed.
    last_error: Option<Arc<SdkError>>,
}

impl State {
    /// Returns the token if it can still be sent.
    fn valid_token(&self, now: OffsetDateTime) -> Option<AccessToken> {
        self.token.clone().filter(|token| !self.is_rejected && token.expires_on > now + MIN_VALIDITY)
    }

    fn needs_refresh(&self, now: OffsetDateTime) -> bool {
        self.is_rejected || self.token.as_ref().is_none_or(|token| token.expires_on <= now + REFRESH_BEFORE)
    }

    /// Returns whether it is too early to ask the credential again. Ignores the last response if the clock was set
    /// back.
    fn is_too_soon_to_refresh(&self, now: OffsetDateTime) -> bool {
        let pause = if self.valid_token(now).is_some() { REFRESH_PAUSE } else { NO_TOKEN_PAUSE };
        self.answered_at.is_some_and(|at| at <= now && now < at + pause)
    }
}

/// The next step of `get_token`.
enum Next {
    Ready(AccessToken),
    Wait(SharedRequest),
    Failed(Arc<SdkError>),
}

impl Bearer {
    pub(crate) fn new(credential: Arc<dyn TokenCredential>, connect_timeout: Option<Duration>) -> Arc<Self> {
        Arc::new(Self { credential, connect_timeout: connect_timeout.unwrap_or_default(), state: Arc::default() })
    }

    /// Returns whether storage requests can be sent without waiting for the credential.
    pub(crate) fn has_token(&self) -> bool {
        lock(&self.state).valid_token(OffsetDateTime::now_utc()).is_some()
    }

    /// Marks the token as rejected by the service, so that the next storage request gets another token.
    pub(crate) fn reject_token(&self) {
        let mut state = lock(&self.state);
        // Keep a freshly issued token: asking again would not produce a better one.
        if !state.is_too_soon_to_refresh(OffsetDateTime::now_utc()) {
            state.is_rejected = true;
        }
    }

    fn next_step(&self, scopes: &[&str]) -> Next {
        let now = OffsetDateTime::now_utc();
        let mut task = None;
        let mut state = lock(&self.state);
        if state.scopes != scopes {
            *state = State { scopes: scopes.iter().map(|scope| (*scope).to_owned()).collect(), ..State::default() };
        }
        let valid_token = state.valid_token(now);
        if state.needs_refresh(now)
            && state.request.is_none()
            && !(state.is_too_soon_to_refresh(now) && (valid_token.is_some() || state.last_error.is_some()))
        {
            let limit = if valid_token.is_some() { REFRESH_TIMEOUT } else { NO_TOKEN_TIMEOUT };
            let (request, new_task) = self.new_request(state.scopes.clone(), limit.max(self.connect_timeout));
            state.request = Some(request);
            task = Some(new_task);
        }
        let next = match (valid_token, &state.request, &state.last_error) {
            (Some(token), _, _) => Next::Ready(token),
            (None, Some(request), _) => Next::Wait(request.clone()),
            (None, None, Some(error)) => Next::Failed(error.clone()),
            (None, None, None) => Next::Failed(Arc::new(credential_error("the credential returned an expired token"))),
        };
        drop(state);
        if let Some(task) = task {
            // Spawn after unlocking: a runtime that is shutting down drops the task at once, and the drop locks the
            // mutex.
            drop(Handle::current().spawn(task));
        }
        next
    }

    /// Returns a request to the credential, and the task that sends it. The task continues if the caller gives up.
    fn new_request(
        &self,
        scopes: Vec<String>,
        limit: Duration,
    ) -> (SharedRequest, impl Future<Output = ()> + Send + use<>) {
        let credential = self.credential.clone();
        let state = self.state.clone();
        let guard = RequestGuard { state, scopes: scopes.clone() };
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            let scopes: Vec<&str> = scopes.iter().map(String::as_str).collect();
            let answer = match tokio::time::timeout(limit, credential.get_token(&scopes, None)).await {
                Ok(answer) => answer.map_err(Arc::new),
                Err(_) => Err(Arc::new(timed_out(limit))),
            };
            guard.record_answer(&answer);
            // The callers may have given up. The state keeps the response.
            let _ = sender.send(answer);
        };
        let request = receiver.map(|answer| {
            answer.unwrap_or_else(|_| Err(Arc::new(credential_error("the task that requests the token has ended"))))
        });
        (request.boxed().shared(), task)
    }
}

/// Clears the pending request on drop, so that a new one can start no matter how this one ended.
struct RequestGuard {
    state: Arc<Mutex<State>>,
    scopes: Vec<String>,
}

impl RequestGuard {
    fn record_answer(&self, answer: &Answer) {
        let mut state = lock(&self.state);
        if state.scopes != self.scopes {
            return;
        }
        state.answered_at = Some(OffsetDateTime::now_utc());
        match answer {
            Ok(token) => {
                state.token = Some(token.clone());
                state.is_rejected = false;
                state.last_error = None;
            }
            Err(error) => {
                let error_text = failure::printable(&copy_error(error).to_string());
                logs::warn!(error = %error_text, lock.backend = "azure", "can't refresh the Entra ID token yet");
                state.last_error = Some(error.clone());
            }
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        if state.scopes == self.scopes {
            state.request = None;
        }
    }
}

fn credential_error(why: &'static str) -> SdkError {
    SdkError::with_message(SdkKind::Credential, why)
}

fn timed_out(limit: Duration) -> SdkError {
    let inner = SdkError::with_message(SdkKind::Io, format!("the credential did not respond within {limit:?}"));
    let text = inner.to_string();
    SdkError::with_error(SdkKind::Credential, inner, text)
}

/// Copies a credential error for another caller. The copy always has the kind `Credential`, so it can't be mistaken for
/// a storage service response.
fn copy_error(error: &SdkError) -> SdkError {
    if let Some(own) = failure::own_error(error) {
        return failure::not_signed(own.clone());
    }
    let kind = if failure::has_transient_cause(error) { SdkKind::Io } else { SdkKind::Credential };
    let text = error.to_string();
    SdkError::with_error(SdkKind::Credential, SdkError::with_message(kind, text.clone()), text)
}

#[async_trait::async_trait]
impl TokenCredential for Bearer {
    async fn get_token(&self, scopes: &[&str], _: Option<TokenRequestOptions<'_>>) -> azure_core::Result<AccessToken> {
        let answer = match self.next_step(scopes) {
            Next::Ready(token) => return Ok(token),
            Next::Wait(request) => request.await,
            Next::Failed(error) => Err(error),
        };
        answer.map_err(|error| copy_error(&error))
    }
}

impl fmt::Debug for Bearer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bearer").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::future::pending;

    use super::*;

    const SCOPES: [&str; 1] = ["https://storage.azure.com/.default"];
    const TIMEOUT: Duration = Duration::from_secs(30);

    /// How a credential responds.
    #[derive(Debug, Clone, Copy)]
    enum Reply {
        /// With a token that is valid for this number of seconds.
        ValidFor(i64),
        Hang,
        Refuse,
        /// As if its token endpoint were unreachable.
        Unreachable,
    }

    #[derive(Debug)]
    struct ScriptedCredential(Mutex<(usize, VecDeque<Reply>)>);

    impl ScriptedCredential {
        fn with_replies(replies: &[Reply]) -> (Arc<Self>, Arc<Bearer>) {
            let script = Arc::new(Self(Mutex::new((0, replies.iter().copied().collect()))));
            (script.clone(), Bearer::new(script, None))
        }

        fn calls(&self) -> usize {
            self.0.lock().unwrap().0
        }
    }

    #[async_trait::async_trait]
    impl TokenCredential for ScriptedCredential {
        async fn get_token(
            &self,
            scopes: &[&str],
            _: Option<TokenRequestOptions<'_>>,
        ) -> azure_core::Result<AccessToken> {
            assert_eq!(scopes, SCOPES);
            let (count, reply) = {
                let mut script = self.0.lock().unwrap();
                script.0 += 1;
                (script.0, script.1.pop_front().expect("an unexpected request"))
            };
            match reply {
                Reply::ValidFor(seconds) => {
                    let end = OffsetDateTime::now_utc() + azure_core::time::Duration::seconds(seconds);
                    Ok(AccessToken::new(format!("token-{count}"), end))
                }
                Reply::Hang => pending().await,
                Reply::Refuse => Err(SdkError::with_message(
                    SdkKind::HttpResponse {
                        status: azure_core::http::StatusCode::NotFound,
                        error_code: None,
                        raw_response: None,
                    },
                    "no such identity",
                )),
                Reply::Unreachable => Err(SdkError::with_message(SdkKind::Connection, "unreachable")),
            }
        }
    }

    async fn token(bearer: &Bearer) -> azure_core::Result<String> {
        let answer =
            tokio::time::timeout(TIMEOUT, bearer.get_token(&SCOPES, None)).await.expect("the token arrives in time");
        answer.map(|token| token.token.secret().to_owned())
    }

    async fn wait_for_calls(script: &ScriptedCredential, expected_calls: usize) {
        tokio::time::timeout(TIMEOUT, async {
            while script.calls() < expected_calls {
                tokio::task::yield_now().await;
            }
        })
        .await
        .expect("the credential is called");
    }

    /// Moves the last response into the past.
    fn shift_last_response(bearer: &Bearer, offset: Duration) {
        let mut state = lock(&bearer.state);
        state.answered_at = state.answered_at.map(|at| at - offset);
    }

    #[tokio::test]
    async fn token_is_requested_once_and_cached() {
        let (script, bearer) = ScriptedCredential::with_replies(&[Reply::ValidFor(3600)]);
        assert!(!bearer.has_token());
        let (one, other) = tokio::join!(token(&bearer), token(&bearer));
        assert_eq!((one.unwrap(), other.unwrap()), ("token-1".to_owned(), "token-1".to_owned()));
        assert!(bearer.has_token() && token(&bearer).await.unwrap() == "token-1");
        assert_eq!(script.calls(), 1);
    }

    #[tokio::test]
    async fn old_token_is_used_during_refresh() {
        let (script, bearer) = ScriptedCredential::with_replies(&[Reply::ValidFor(60), Reply::Hang]);
        assert_eq!(token(&bearer).await.unwrap(), "token-1");
        shift_last_response(&bearer, REFRESH_PAUSE);
        for _ in 0..3 {
            assert_eq!(token(&bearer).await.unwrap(), "token-1");
        }
        wait_for_calls(&script, 2).await;
        assert_eq!(token(&bearer).await.unwrap(), "token-1", "a hung refresh must not delay callers");
        assert_eq!(script.calls(), 2, "only one request runs at a time");
    }

    #[tokio::test]
    async fn new_token_replaces_old_one() {
        let (script, bearer) =
            ScriptedCredential::with_replies(&[Reply::ValidFor(60), Reply::Refuse, Reply::ValidFor(3600)]);
        assert_eq!(token(&bearer).await.unwrap(), "token-1");
        for expected_calls in [2, 3] {
            shift_last_response(&bearer, REFRESH_PAUSE);
            assert_eq!(token(&bearer).await.unwrap(), "token-1", "the old token is still valid");
            wait_for_calls(&script, expected_calls).await;
            tokio::task::yield_now().await;
        }
        assert_eq!(token(&bearer).await.unwrap(), "token-3");
    }

    #[tokio::test]
    async fn token_of_abandoned_request_is_cached() {
        let (script, bearer) = ScriptedCredential::with_replies(&[Reply::ValidFor(3600)]);
        let mut first = Box::pin(bearer.get_token(&SCOPES, None));
        assert!(futures_util::poll!(first.as_mut()).is_pending());
        drop(first);
        assert_eq!(token(&bearer).await.unwrap(), "token-1");
        assert_eq!(script.calls(), 1);
    }

    #[tokio::test]
    async fn credential_error_shows_whether_it_is_transient() {
        let (script, bearer) = ScriptedCredential::with_replies(&[Reply::Refuse, Reply::Unreachable]);
        for (expected_calls, is_temporary) in [(1, false), (1, false), (2, true)] {
            if expected_calls == 2 {
                shift_last_response(&bearer, NO_TOKEN_PAUSE);
            }
            let error = token(&bearer).await.unwrap_err();
            assert!(matches!(error.kind(), SdkKind::Credential), "{error}");
            assert!(failure::service_error(&error).is_none(), "not an error of the storage service");
            assert_eq!(failure::has_transient_cause(&error), is_temporary, "{error}");
            assert_eq!(script.calls(), expected_calls, "the credential is not called in quick succession");
        }
    }

    #[tokio::test]
    async fn rejected_token_is_not_sent_again() {
        let (script, bearer) = ScriptedCredential::with_replies(&[Reply::ValidFor(3600), Reply::ValidFor(3600)]);
        assert_eq!(token(&bearer).await.unwrap(), "token-1");
        bearer.reject_token();
        assert_eq!(token(&bearer).await.unwrap(), "token-1", "a new token is not replaced");
        shift_last_response(&bearer, REFRESH_PAUSE);
        bearer.reject_token();
        assert_eq!(token(&bearer).await.unwrap(), "token-2");
        assert_eq!(script.calls(), 2);
    }
}
