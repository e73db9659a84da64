//! The backends. A new one needs a line in [`BACKENDS`].

use std::any::Any;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::kubernetes::{ADMIN_TOKEN, Cluster};
use pilotman_testkit::servers::{redis::Node, shared};
use pilotman_testkit_mssql::{Encryption, StandIn};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use rustls::{ClientConfig, RootCertStore};

use crate::protocol::Protocol::{self, Grpc, Http, MongoDb, MySql, Postgres, Redis, Tds, ZooKeeper};

/// The clients' time limit for one request.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);

/// No lease below is longer. Much shorter ones would end before the sweep has found a lock that was left behind.
pub(crate) const LONGEST_LEASE: Duration = Duration::from_secs(15);

pub(crate) const BACKENDS: &[Backend] = &[
    Backend::leases("redis", "redis", Redis, "lease=15s"),
    Backend::leases("quorum", "redlock", Redis, "lease=15s").started_by(quorum),
    Backend::sessions("postgres", "postgres", Postgres, "heartbeat=2s"),
    Backend::sessions("pgbouncer", "pgbouncer", Postgres, "heartbeat=2s&scope=transaction"),
    Backend::sessions("mariadb", "mariadb", MySql, "heartbeat=2s&ssl-mode=disabled"),
    Backend::sessions("mssql", "stand-in", Tds, "heartbeat=2s&tls=disable").started_by(mssql),
    Backend::leases("zookeeper", "zookeeper", ZooKeeper, "session-timeout=10s"),
    Backend::leases("azurite", "azurite", Http, "lease=15s"),
    Backend::leases("azurite-etag", "azurite", Http, "lease=15s&locking=etag"),
    Backend::leases("postgres-lease", "postgres", Postgres, "lease=15s&scope=lease"),
    Backend::leases("kubernetes", "kubernetes", Http, "lease=15s").started_by(kubernetes),
    Backend::leases("minio", "minio", Http, "lease=15s"),
    Backend::leases("mongodb", "mongodb", MongoDb, "lease=15s"),
    Backend::leases("etcd", "etcd", Grpc, "lease=15s"),
];

pub(crate) struct Backend {
    pub(crate) name: &'static str,
    /// The server's name in the test kit.
    pub(crate) server: &'static str,
    pub(crate) protocol: Protocol,
    /// Whether a hold ends with its connection.
    pub(crate) has_sessions: bool,
    options: &'static str,
    start: Start,
}

type Start = fn(&'static Backend) -> io::Result<Server>;

impl Backend {
    const fn leases(name: &'static str, server: &'static str, protocol: Protocol, options: &'static str) -> Self {
        Self { name, server, protocol, has_sessions: false, options, start: from_test_kit }
    }

    const fn sessions(name: &'static str, server: &'static str, protocol: Protocol, options: &'static str) -> Self {
        Self { has_sessions: true, ..Self::leases(name, server, protocol, options) }
    }

    const fn started_by(self, start: Start) -> Self {
        Self { start, ..self }
    }

    pub(crate) fn start(&'static self) -> io::Result<Server> {
        (self.start)(self)
    }

    fn with_options(&self, url: &str) -> String {
        let separator = if url.contains('?') { '&' } else { '?' };
        format!("{url}{separator}{}&operation-timeout={}ms", self.options, OPERATION_TIMEOUT.as_millis())
    }
}

/// The running server of a backend, which all its cases share.
pub(crate) struct Server {
    pub(crate) backend: &'static Backend,
    pub(crate) url: String,
    /// The port behind the proxy. On a quorum, it is that of the first node.
    pub(crate) port: u16,
    /// Set if the server requires TLS. The proxy adds it, because it has to read the requests.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    _processes: Box<dyn Any + Send + Sync>,
}

impl Server {
    fn new(backend: &'static Backend, url: &str, port: u16, processes: impl Any + Send + Sync) -> Self {
        Self { backend, url: backend.with_options(url), port, tls: None, _processes: Box::new(processes) }
    }

    /// Returns a URL that leads to the proxy on `port`. It may refer to a new file in `directory`.
    pub(crate) fn url_through(&self, port: u16, directory: &Path) -> io::Result<String> {
        if !self.url.starts_with("kubernetes:") {
            return Ok(self.url.replacen(&format!(":{}", self.port), &format!(":{port}"), 1));
        }
        let path = directory.join("kubeconfig");
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             contexts: [{{name: test, context: {{cluster: test, user: test}}}}]\n\
             clusters: [{{name: test, cluster: {{server: \"http://127.0.0.1:{port}\"}}}}]\n\
             users: [{{name: test, user: {{token: {ADMIN_TOKEN}}}}}]\n"
        );
        fs::write(&path, text)?;
        Ok(self.backend.with_options(&format!("kubernetes://default?kubeconfig={}", path.display())))
    }
}

fn from_test_kit(backend: &'static Backend) -> io::Result<Server> {
    let server = shared(backend.server)?;
    let port =
        server.url().split("127.0.0.1:").nth(1).and_then(|rest| rest.split(['/', '?', '&']).next()?.parse().ok());
    let port = port.ok_or_else(|| io::Error::other(format!("the URL of {} has no loopback port", backend.server)))?;
    Ok(Server::new(backend, server.url(), port, ()))
}

fn quorum(backend: &'static Backend) -> io::Result<Server> {
    let nodes = [Node::start(&[])?, Node::start(&[])?, Node::start(&[])?];
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    Ok(Server::new(backend, &format!("redlock://{hosts}?quorum-name=sweep"), nodes[0].port(), nodes))
}

fn mssql(backend: &'static Backend) -> io::Result<Server> {
    let server = StandIn::builder().encryption(Encryption::NotSupported).start()?;
    Ok(Server::new(backend, &server.url(), server.address().port(), server))
}

fn kubernetes(backend: &'static Backend) -> io::Result<Server> {
    let server = shared(backend.server)?;
    let authority = CertificateDer::from_pem_file(Certificates::of(server.directory()).ca).map_err(io::Error::other)?;
    let mut roots = RootCertStore::empty();
    roots.add(authority).map_err(io::Error::other)?;
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Server { tls: Some(Arc::new(tls)), ..Server::new(backend, server.url(), Cluster::of(&server)?.port(), ()) })
}
