//! The typed options.

use std::fmt;
use std::path::PathBuf;

use pilotman_core::backend::Backend;
use pilotman_core::{Error, Result};
use pilotman_store::StoreBackend;

use crate::names;
use crate::store::Leases;

/// The cluster and the namespace that hold the Leases.
#[derive(Clone, Default)]
pub struct Kubernetes {
    pub(crate) client: Option<kube::Client>,
    pub(crate) namespace: Option<String>,
    pub(crate) kubeconfig: Option<PathBuf>,
    pub(crate) context: Option<String>,
}

impl Kubernetes {
    /// Finds the cluster on first use: in the files of `KUBECONFIG`, or else in the pod, or else in `~/.kube/config`.
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses your own client. Its requests run on the runtime that created it, so keep that runtime responsive.
    pub fn client(client: kube::Client) -> Self {
        Self { client: Some(client), ..Self::default() }
    }

    /// Sets the namespace. Default: that of the pod, the context or the client.
    #[must_use]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = Some(namespace.into());
        self
    }

    /// Reads the configuration from this file only.
    #[must_use]
    pub fn kubeconfig(mut self, path: impl Into<PathBuf>) -> Self {
        self.kubeconfig = Some(path.into());
        self
    }

    /// Selects a context of the kubeconfig. Default: the current one.
    #[must_use]
    pub fn context(mut self, context: impl Into<String>) -> Self {
        self.context = Some(context.into());
        self
    }

    /// Returns the backend, for `Locks::new`. It connects on first use.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid namespace, or a kubeconfig or context together with your own client.
    pub fn into_backend(self) -> Result<impl Backend> {
        if self.client.is_some() && (self.kubeconfig.is_some() || self.context.is_some()) {
            return Err(Error::misconfigured("a kubeconfig or a context has no effect on your own client")
                .with_advice("use Kubernetes::new() instead of Kubernetes::client()"));
        }
        if let Some(namespace) = &self.namespace {
            names::check_namespace(namespace)?;
        }
        Ok(StoreBackend::new(Leases::new(self)))
    }
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kubernetes")
            .field("namespace", &self.namespace)
            .field("kubeconfig", &self.kubeconfig)
            .field("context", &self.context)
            .finish_non_exhaustive()
    }
}
