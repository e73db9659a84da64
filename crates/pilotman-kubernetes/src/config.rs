//! Finds the configuration of the cluster, by the rules of kubectl.

use std::{env, fs};

use kube::Config;
use kube::config::{Kubeconfig, KubeconfigError};
use pilotman_core::{Error, Result};

use crate::Kubernetes;

pub(crate) struct Settings {
    pub(crate) config: Config,
    /// The options that select the same context again, even if the current one has changed.
    pub(crate) options: Kubernetes,
    /// Whether the proxy comes from the kubeconfig. It then also applies to loopback and the hosts of `NO_PROXY`.
    pub(crate) has_proxy_url: bool,
}

/// Reads the configuration. Unlike `Config::infer`, this never goes on to another cluster if a file is broken.
pub(crate) fn read(options: &Kubernetes) -> Result<Settings> {
    let is_set = |variable| env::var_os(variable).is_some_and(|value| !value.is_empty());
    let wants_file = options.kubeconfig.is_some() || options.context.is_some() || is_set("KUBECONFIG");
    if !wants_file && is_set("KUBERNETES_SERVICE_HOST") {
        let config = Config::incluster().map_err(|error| {
            Error::misconfigured("can't read the pod's service account")
                .with_source(error)
                .with_advice("set automountServiceAccountToken: true")
        })?;
        return Ok(Settings { config, options: options.clone(), has_proxy_url: false });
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
    let user = &mut config.auth_info;
    // kube would send the file's line break. A later token is read once the server refuses this one.
    if let (None, Some(Ok(token))) = (&user.token, user.token_file.as_ref().map(fs::read_to_string))
        && token.trim() != token
        && token.trim().bytes().all(|byte| byte.is_ascii_graphic())
    {
        user.token = Some(token.trim().into());
    }
    Ok(Settings { config, options, has_proxy_url })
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
