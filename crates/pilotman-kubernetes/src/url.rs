//! Parses `kubernetes://` URLs.

use std::sync::Arc;

use pilotman_core::address::{Address, UrlFormat};
use pilotman_core::{Error, Result};

use crate::Kubernetes;

/// The forms and options of `kubernetes://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "kubernetes",
    schemes: &["kubernetes"],
    forms: &[("kubernetes://[NAMESPACE]", "Leases in this namespace, or in that of the pod or the context.")],
    options: &[OPTIONS],
    parse: Address::parse,
    create: |address| Ok(Arc::new(read(address)?.into_backend()?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The file that describes the cluster.
    KUBECONFIG = "kubeconfig", default "`KUBECONFIG`, the pod, or `~/.kube/config`";
    /// The context in that file.
    CONTEXT = "context", default "the current one";
}

impl Kubernetes {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<Kubernetes> {
    let has_login = address.username()?.is_some() || address.password()?.is_some();
    if has_login || address.url.port().is_some() || !address.segments()?.is_empty() {
        return Err(Error::misconfigured("a kubernetes:// URL takes only a namespace, and no server, user or path")
            .with_advice("write it as in kubernetes://default?kubeconfig=/etc/app/kubeconfig"));
    }
    Ok(Kubernetes {
        client: None,
        namespace: address.hosts()?.pop().filter(|namespace| !namespace.is_empty()),
        kubeconfig: address.query.take(KUBECONFIG).map(Into::into),
        context: address.query.take(CONTEXT),
    })
}
