//! Finds the configuration of the cluster, and builds a client for it.
//!
//! kube's own transport installs a process-wide rustls provider, and fails if `HTTPS_PROXY` is set. So kube only
//! authenticates the requests, and reqwest sends them.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{Request, Response};
use kube::client::{Body, ConfigExt};
use kube::config::{Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use pilotman_connect::{Certificates, Source};
use pilotman_core::{Error, Result};
use tower::{BoxError, ServiceBuilder};

use crate::Kubernetes;
use crate::api::failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unused connection stays open. Load balancers drop idle connections silently after a minute or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// Reads the configuration. Unlike `Config::infer`, this never goes on to another cluster if a file is broken.
pub(crate) fn config(options: &Kubernetes) -> Result<Config> {
    let is_set = |variable| env::var_os(variable).is_some_and(|value| !value.is_empty());
    let wants_file = options.kubeconfig.is_some() || options.context.is_some() || is_set("KUBECONFIG");
    if !wants_file && is_set("KUBERNETES_SERVICE_HOST") {
        return Config::incluster().map_err(|error| {
            Error::misconfigured("can't read the pod's service account")
                .with_source(error)
                .with_advice("set automountServiceAccountToken: true")
        });
    }
    let file = options.kubeconfig.as_ref().map_or_else(Kubeconfig::read, Kubeconfig::read_from);
    let config = file.and_then(|mut file| {
        file.current_context = options.context.clone().or(file.current_context);
        Config::try_from(file)
    });
    config.map_err(|error| {
        match error {
            // The parser quotes the lines around the mistake, which may be secret.
            KubeconfigError::Parse(_) => Error::misconfigured("the kubeconfig is not valid YAML"),
            error => Error::misconfigured("can't use the kubeconfig").with_source(error),
        }
        .with_advice("run in a pod, or set KUBECONFIG or the option kubeconfig to a file that kubectl accepts")
    })
}

/// Builds a client. This blocks while a credential plugin runs.
pub(crate) fn client(mut config: Config) -> Result<Client> {
    config.default_retry = false;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    let auth = config.auth_layer().map_err(failure)?;
    let has_plugin_certificate = config.auth_info.exec.is_some() && auth.is_none();
    if has_plugin_certificate || config.tls_server_name.is_some() || config.accept_invalid_certs {
        // Only kube's transport supports these settings. It panics without a provider.
        pilotman_connect::crypto_provider()?;
        pilotman_connect::install_crypto_provider();
        return Client::try_from(config).map_err(failure);
    }
    // A watch ends by closing its connection. With one pool, the write after it would need a new handshake.
    let (requests, watches) = (transport(&config)?, transport(&config)?);
    let send = move |request: Request<Body>| {
        let is_watch = request.uri().query().is_some_and(|query| query.starts_with("watch="));
        let transport = reqwest::Client::clone(if is_watch { &watches } else { &requests });
        async move {
            let (head, body) = request.into_parts();
            let request = Request::from_parts(head, body.collect_bytes().await?);
            Ok::<Response<reqwest::Body>, BoxError>(transport.execute(request.try_into()?).await?.into())
        }
    };
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(auth)
        .layer(config.extra_headers_layer().map_err(failure)?)
        .service_fn(send);
    Ok(Client::new(service, config.default_namespace))
}

fn transport(config: &Config) -> Result<reqwest::Client> {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("pilotman/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .tls_backend_preconfigured(certificates(config)?.https_config()?);
    let is_loopback = matches!(config.cluster_url.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
    let builder = match config.proxy_url.as_ref().filter(|_| !is_loopback) {
        Some(url) => reqwest::Proxy::all(url.to_string())
            .map(|proxy| builder.proxy(proxy.no_proxy(reqwest::NoProxy::from_env()))),
        None => Ok(builder.no_proxy()),
    };
    // The URL of a proxy may contain a password.
    builder
        .and_then(reqwest::ClientBuilder::build)
        .map_err(|error| Error::misconfigured("can't create an HTTP client").with_source(error.without_url()))
}

fn certificates(config: &Config) -> Result<Certificates> {
    let pem = |der: &Vec<u8>| {
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(der))
    };
    let mut certificates = Certificates::default();
    certificates.authorities = match (&config.root_cert_file, &config.root_cert) {
        (Some(path), _) => Some(file(path.clone())),
        (None, roots) => roots.as_ref().map(|roots| Source::given(roots.iter().map(pem).collect::<String>().into())),
    };
    // kube exposes the key only through serde.
    let user = serde_json::to_value(&config.auth_info)
        .map_err(|error| Error::misconfigured("can't read the user of the kubeconfig").with_source(error))?;
    let source = |field: &str| match user[format!("{field}-data")].as_str() {
        Some(data) => match BASE64_STANDARD.decode(data) {
            Ok(bytes) => Ok(Some(Source::given(bytes))),
            Err(_) => Err(Error::misconfigured(format!("{field}-data in the kubeconfig is not base64"))),
        },
        None => Ok(user[field].as_str().map(|path| file(path.into()))),
    };
    if let (Some(certificate), Some(key)) = (source("client-certificate")?, source("client-key")?) {
        certificates.client = Some(Source::asked(move || Ok((certificate.read()?, key.read()?))));
    }
    Ok(certificates)
}

fn file(path: PathBuf) -> Source<Vec<u8>> {
    Source::asked(move || {
        fs::read(&path)
            .map_err(|error| Error::misconfigured(format!("can't read {}", path.display())).with_source(error))
    })
}
