//! Finds the configuration of the cluster. The rules are kubectl's, except that a pod comes before `~/.kube/config`.
//!
//! The workarounds here are for `kube` 5.0.0.

use std::{env, fs};

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use kube::Config;
use kube::config::{Kubeconfig, KubeconfigError};
use pilotman_core::backend::Finding;
use pilotman_core::{Error, Result};

use crate::Kubernetes;

pub(crate) struct Settings {
    pub(crate) config: Config,
    /// The options that select the same context again, even if the current one has changed.
    pub(crate) options: Kubernetes,
}

fn uses_pod(options: &Kubernetes) -> bool {
    let is_set = |variable| env::var_os(variable).is_some_and(|value| !value.is_empty());
    let wants_file = options.kubeconfig.is_some() || options.context.is_some() || is_set("KUBECONFIG");
    options.client.is_none() && !wants_file && is_set("KUBERNETES_SERVICE_HOST")
}

/// Returns a warning if kubectl would use another configuration. Following it would move existing locks.
pub(crate) fn ignored_file(options: &Kubernetes) -> Option<Finding> {
    let file = uses_pod(options).then(env::home_dir)??.join(".kube").join("config");
    file.exists().then(|| {
        let what = format!("the locks are in the pod's own cluster, but kubectl uses {}", file.display());
        Finding::warning("kubeconfig", what).advice("to lock in the cluster of that file, set KUBECONFIG to its path")
    })
}

/// Reads the configuration. Unlike `Config::infer`, this never goes on to another cluster if a file is broken.
pub(crate) fn read(options: &Kubernetes) -> Result<Settings> {
    if uses_pod(options) {
        let config = Config::incluster().map_err(|error| {
            Error::misconfigured("can't read the pod's service account")
                .with_source(error)
                .with_advice("set automountServiceAccountToken: true")
        })?;
        return Ok(Settings { config, options: options.clone() });
    }
    read_kubeconfig(options.clone()).map_err(|error| {
        match error {
            // The parser quotes the lines around the mistake, which may be secret.
            KubeconfigError::Parse(_) => Error::misconfigured("the kubeconfig is not valid YAML"),
            error => Error::misconfigured("can't use the kubeconfig").with_source(error),
        }
        .with_advice("run in a pod, or set KUBECONFIG or the option kubeconfig to a file that kubectl accepts")
    })
}

fn read_kubeconfig(mut options: Kubernetes) -> Result<Settings, KubeconfigError> {
    let mut file = options.kubeconfig.as_ref().map_or_else(read_default_files, Kubeconfig::read_from)?;
    options.context = options.context.or(file.current_context);
    file.current_context = options.context.clone();
    let has_proxy_url = proxy_url(&file).is_some_and(|url| !url.is_empty());
    let mut config = Config::try_from(file)?;
    // A proxy in the kubeconfig has no exceptions, but one from the environment does.
    if !has_proxy_url && bypasses_proxy(&config.cluster_url) {
        config.proxy_url = None;
    }
    let user = &mut config.auth_info;
    // kube would send the file's line break. A later token is read once the server refuses this one.
    if let (None, Some(Ok(token))) = (&user.token, user.token_file.as_ref().map(fs::read_to_string))
        && token.trim() != token
        && token.trim().bytes().all(|byte| byte.is_ascii_graphic())
    {
        user.token = Some(token.trim().into());
    }
    Ok(Settings { config, options })
}

/// Returns whether a server is on loopback or in `NO_PROXY`.
fn bypasses_proxy(server: &Uri) -> bool {
    let exceptions = env::var("NO_PROXY").or_else(|_| env::var("no_proxy")).unwrap_or_default();
    // The matcher needs some proxy, but only its exceptions matter here.
    let matcher = Matcher::builder().all("http://proxy.invalid").no(exceptions).build_lossy();
    matches!(server.host(), Some("localhost" | "127.0.0.1" | "[::1]")) || matcher.intercept(server).is_none()
}

/// Merges the files of `KUBECONFIG` that exist. If there is none, kube reads the default file or names a missing one.
fn read_default_files() -> Result<Kubeconfig, KubeconfigError> {
    let list = env::var_os("KUBECONFIG").unwrap_or_default();
    let paths = env::split_paths(&list).filter(|path| !matches!(path.try_exists(), Ok(false)));
    paths.map(Kubeconfig::read_from).reduce(|merged, next| merged?.merge(next?)).unwrap_or_else(Kubeconfig::read)
}

fn proxy_url(file: &Kubeconfig) -> Option<&str> {
    let context = file.contexts.iter().find(|context| Some(&context.name) == file.current_context.as_ref())?;
    let name = &context.context.as_ref()?.cluster;
    file.clusters.iter().find(|cluster| cluster.name == *name)?.cluster.as_ref()?.proxy_url.as_deref()
}
