//! Replaces the client when its connections fall silent, or when the server refuses its credentials.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};
use tokio::sync::Mutex;

use crate::connect::Login;
use crate::{Kubernetes, config};

/// How long a credential plugin may take.
pub(crate) const PLUGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// A request that is dropped earlier was cancelled. This is less than the timeout of the shortest lease.
const SILENCE: Duration = Duration::from_millis(250);

/// A client with its connections.
pub(crate) struct Pool {
    pub(crate) client: kube::Client,
    /// `None` for a user's own client, which can't be replaced.
    login: Option<Arc<Login>>,
    is_silent: AtomicBool,
    is_refused: AtomicBool,
}

impl Pool {
    fn new(client: kube::Client, login: Option<Arc<Login>>) -> Self {
        Self { client, login, is_silent: AtomicBool::new(false), is_refused: AtomicBool::new(false) }
    }

    async fn open(login: impl FnOnce() -> Result<Arc<Login>> + Send + 'static) -> Result<Self> {
        let open = || login().and_then(|login| Ok(Self::new(login.client()?, Some(login))));
        tokio::time::timeout(PLUGIN_TIMEOUT, tokio::task::spawn_blocking(open))
            .await
            .map_err(|_| Error::unavailable("the credential plugin of the kubeconfig doesn't finish"))?
            .map_err(|error| Error::misconfigured("can't create a Kubernetes client").with_source(error))?
    }

    /// Runs a request. If the caller gives up on it, the other connections have probably died with this one.
    pub(crate) async fn detect_silence<T>(&self, request: impl Future<Output = T> + Send) -> T {
        struct Unanswered<'a>(&'a Pool, Instant);
        impl Drop for Unanswered<'_> {
            fn drop(&mut self) {
                self.0.is_silent.fetch_or(self.1.elapsed() >= SILENCE, Ordering::Relaxed);
            }
        }
        let unanswered = Unanswered(self, Instant::now());
        let answer = request.await;
        std::mem::forget(unanswered);
        answer
    }

    /// Makes the next request read the credentials again. Returns whether that is possible.
    pub(crate) fn expire_credentials(&self) -> bool {
        self.is_refused.store(true, Ordering::Relaxed);
        self.login.is_some()
    }
}

/// The pool for the next request.
pub(crate) struct CurrentPool(Arc<Mutex<Arc<Pool>>>);

impl CurrentPool {
    pub(crate) async fn open(mut options: Kubernetes) -> Result<Self> {
        let pool = match options.client.take() {
            Some(client) => Pool::new(client, None),
            None => Pool::open(move || Login::new(config::read(&options)?)).await?,
        };
        Ok(Self(Arc::new(Mutex::new(Arc::new(pool)))))
    }

    /// Returns the pool, or its replacement. If that fails, the next call returns the old pool, which may work again.
    pub(crate) async fn get(&self) -> Result<Arc<Pool>> {
        let mut pool = self.0.clone().lock_owned().await;
        let [is_silent, is_refused] =
            [&pool.is_silent, &pool.is_refused].map(|flag| flag.swap(false, Ordering::Relaxed));
        let Some(login) = pool.login.clone().filter(|_| is_silent || is_refused) else { return Ok(pool.clone()) };
        // A credential plugin can take longer than the caller waits.
        let replaced = tokio::spawn(async move {
            *pool = Arc::new(Pool::open(move || if is_refused { login.reload() } else { Ok(login) }).await?);
            Ok(pool.clone())
        });
        let cancelled = |_| Err(Error::unavailable("the connection to the API server was cancelled"));
        replaced.await.unwrap_or_else(cancelled).map_err(|error| error.with_effect(Effect::None))
    }
}
