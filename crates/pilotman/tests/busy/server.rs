//! The servers, and their URLs with or without a proxy. A constructor returns `None` if the test is skipped.

use std::any::Any;

use pilotman::Locks;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::{is_skipped, shared_or_skip};
use pilotman_testkit::unique;

type UrlFor = dyn Fn(&[u16]) -> String;

pub(crate) struct Server {
    /// One for each node, on 127.0.0.1.
    pub(crate) ports: Vec<u16>,
    url: Box<UrlFor>,
    _processes: Box<dyn Any>,
}

impl Server {
    fn new(ports: Vec<u16>, url: impl Fn(&[u16]) -> String + 'static, processes: impl Any) -> Self {
        Self { ports, url: Box::new(url), _processes: Box::new(processes) }
    }

    /// Takes the nodes' ports from the URL.
    fn at(url: String, processes: impl Any) -> Self {
        let port = |rest: &str| rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap();
        let ports = url.split("127.0.0.1:").skip(1).map(port).collect();
        let with_ports = move |ports: &[u16]| {
            let mut parts = url.split("127.0.0.1:");
            let start = parts.next().unwrap().to_owned();
            parts.zip(ports).fold(start, |url, (rest, port)| {
                format!("{url}127.0.0.1:{port}{}", rest.trim_start_matches(|c: char| c.is_ascii_digit()))
            })
        };
        Self::new(ports, with_ports, processes)
    }

    /// Returns a client that will connect to these ports: the server's own, or those of proxies.
    pub(crate) fn open(&self, ports: &[u16], options: &str) -> Locks {
        Locks::open(&with_options(&self.url(ports), options)).unwrap()
    }

    pub(crate) fn url(&self, ports: &[u16]) -> String {
        (self.url)(ports)
    }

    /// Uses a server of the test kit. `{unique}` in the options keeps this test's many names from the other tests.
    #[allow(dead_code, reason = "only some features use it")]
    pub(crate) fn shared(name: &str, options: &str) -> Option<Self> {
        let options = options.replace("{unique}", &format!("busy_{}", unique()));
        Some(Self::at(with_options(shared_or_skip(name)?.url(), &options), ()))
    }

    pub(crate) fn redis() -> Option<Self> {
        let node = (!is_skipped("redis")).then(|| Node::start(&[]).unwrap())?;
        Some(Self::at(node.url(), node))
    }

    pub(crate) fn quorum() -> Option<Self> {
        let nodes = (!is_skipped("redlock")).then(|| [(); 3].map(|()| Node::start(&[]).unwrap()))?;
        let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
        Some(Self::at(format!("redlock://{hosts}?quorum-name=busy"), nodes))
    }

    /// Starts an Azurite of its own. The shared one slows down as it fills, until it is slower than the throttle.
    #[cfg(feature = "azure")]
    pub(crate) fn azurite(options: &str) -> Option<Self> {
        use pilotman_testkit::servers::azurite::{Azurite, Mode};
        let server = (!is_skipped("azurite")).then(|| Azurite::start(Mode::Plain).unwrap())?;
        Some(Self::at(with_options(&server.url(), options), server))
    }

    #[cfg(feature = "etcd")]
    pub(crate) fn etcd() -> Option<Self> {
        Some(Self::at(format!("{}/{}", shared_or_skip("etcd")?.url(), unique()), ()))
    }

    #[cfg(feature = "kubernetes")]
    pub(crate) fn kubernetes() -> Option<Self> {
        use pilotman_testkit::servers::kubernetes::{ADMIN_TOKEN, Cluster};
        let cluster = Cluster::of(&shared_or_skip("kubernetes")?).unwrap();
        let (ports, namespace) = (vec![cluster.port()], cluster.create_namespace().unwrap());
        let url = move |ports: &[u16]| {
            let kubeconfig = cluster.write_kubeconfig(ports[0], ADMIN_TOKEN).unwrap();
            format!("kubernetes://{namespace}?kubeconfig={}", kubeconfig.display())
        };
        Some(Self::new(ports, url, ()))
    }

    #[cfg(feature = "memory")]
    pub(crate) fn memory() -> Option<Self> {
        Some(Self::at(format!("memory://{}", unique()), ()))
    }

    #[cfg(feature = "mssql")]
    pub(crate) fn mssql() -> Option<Self> {
        let server = pilotman_testkit_mssql::StandIn::start().unwrap();
        Some(Self::at(with_options(&server.url(), "tls=disable"), server))
    }

    #[cfg(feature = "oracle")]
    pub(crate) fn oracle() -> Option<Self> {
        let server = pilotman_testkit_oracle::StandIn::start().unwrap();
        Some(Self::at(server.url(), server))
    }

    #[cfg(feature = "s3")]
    pub(crate) fn s3() -> Option<Self> {
        use pilotman_testkit::servers::minio;
        let port = minio::port_of(shared_or_skip("minio")?.url()).unwrap();
        Some(Self::at(minio::url(port, &unique()), ()))
    }
}

pub(crate) fn with_options(url: &str, options: &str) -> String {
    match options {
        "" => url.to_owned(),
        _ => format!("{url}{}{options}", if url.contains('?') { '&' } else { '?' }),
    }
}
