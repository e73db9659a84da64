//! Starts kube-apiserver on etcd, and kube-scheduler as a candidate that uses client-go's leader election.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::curl::{self, CURL};
use super::etcd::{self, ETCD};
use super::{Scratch, ServerKind, Shared, Started, port};
use crate::certificates::Certificates;
use crate::needs::Program;
use crate::process::Process;
use crate::servers;

/// The bearer token of a user who may do everything.
pub const ADMIN_TOKEN: &str = "admintoken";

const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

const PACKAGE: &str = "kubernetes-server=1.34";
const API_SERVER: Program = Program::of_conda(PACKAGE, "kubernetes-server-1.34/bin/kube-apiserver");
const SCHEDULER: Program = Program::of_conda(PACKAGE, "kubernetes-server-1.34/bin/kube-scheduler");

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "kubernetes",
    about: "kube-apiserver 1.34 on etcd",
    programs: &[ETCD, API_SERVER, SCHEDULER, CURL],
    start: |scratch: &Scratch| {
        let server = Kubernetes::launch(|program| scratch.program(program), scratch.path(), None)?;
        Ok(Started { urls: vec![server.cluster.url("default")], processes: vec![server.api_server, server.etcd] })
    },
};

/// An API server that a test owns. Dropping it stops the server. It keeps its port and its data across restarts.
#[derive(Debug)]
pub struct Kubernetes {
    // Drop order matters: the processes must exit before their directory is removed.
    api_server: Process,
    etcd: Process,
    etcd_port: u16,
    program: PathBuf,
    cluster: Cluster,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Kubernetes {
    /// Starts etcd and an API server.
    ///
    /// # Errors
    ///
    /// Fails if a server is not installed or doesn't start. The error contains the end of its log.
    pub fn start() -> io::Result<Self> {
        let temp_dir = servers::temp_dir("kubernetes")?;
        Self::launch(servers::program, temp_dir.path(), Some(temp_dir.clone()))
    }

    fn launch(
        find: impl Fn(&Program) -> io::Result<PathBuf>,
        directory: &Path,
        temp_dir: Option<Arc<TempDir>>,
    ) -> io::Result<Self> {
        let (etcd, program, curl) = (find(&ETCD)?, find(&API_SERVER)?, find(&CURL)?);
        Certificates::make(directory)?;
        fs::write(directory.join("tokens.csv"), format!("{ADMIN_TOKEN},admin,1,system:masters\n"))?;
        let (mut members, ports) = etcd::start_plain(&etcd, directory, 1)?;
        let (etcd, etcd_port) = (members.remove(0), ports[0]);
        let ((api_server, cluster), port) = port::start_on_free(|port| {
            let cluster = Cluster { directory: directory.to_owned(), curl: curl.clone(), port };
            Ok((spawn_api_server(&program, &cluster, etcd_port)?, cluster))
        })?;
        fs::write(directory.join("port"), port.to_string())?;
        fs::rename(cluster.write_kubeconfig(port, ADMIN_TOKEN)?, cluster.kubeconfig())?;
        Ok(Self { api_server, etcd, etcd_port, program, cluster, _temp_dir: temp_dir })
    }

    /// Returns the address of the server, and an administrator's access to it.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns the API server's process, to freeze or kill it.
    pub fn api_server(&mut self) -> &mut Process {
        &mut self.api_server
    }

    /// Kills the API server if it runs, and starts it again.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start.
    pub fn restart(&mut self) -> io::Result<()> {
        self.api_server.kill()?;
        self.api_server = port::start_on_same(|| spawn_api_server(&self.program, &self.cluster, self.etcd_port))?;
        Ok(())
    }
}

/// An administrator's access to an API server.
#[derive(Debug, Clone)]
pub struct Cluster {
    directory: PathBuf,
    curl: PathBuf,
    port: u16,
}

impl Cluster {
    /// Returns the access to the shared server `kubernetes`.
    ///
    /// # Errors
    ///
    /// Fails if that is another kind of server.
    pub fn of(shared: &Shared) -> io::Result<Self> {
        let port = fs::read_to_string(shared.directory().join("port"))?.parse().map_err(io::Error::other)?;
        Ok(Self { directory: shared.directory().to_owned(), curl: servers::program(&CURL)?, port })
    }

    /// Returns the TCP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the path of the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("kubeconfig")
    }

    /// Returns `kubernetes://NAMESPACE?kubeconfig=…`. The namespace `default` exists from the start.
    pub fn url(&self, namespace: &str) -> String {
        format!("kubernetes://{namespace}?kubeconfig={}", self.kubeconfig().display())
    }

    /// Writes a kubeconfig for another port, such as a proxy's, or for another user. Returns its path.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be written.
    pub fn write_kubeconfig(&self, port: u16, token: &str) -> io::Result<PathBuf> {
        let ca = Certificates::of(&self.directory).ca;
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             contexts: [{{name: test, context: {{cluster: test, user: test}}}}]\n\
             clusters: [{{name: test, cluster: {{server: \"https://127.0.0.1:{port}\", \
             certificate-authority: {ca:?}}}}}]\n\
             users: [{{name: test, user: {{token: {token:?}}}}}]\n"
        );
        let path = self.directory.join(format!("kubeconfig-{}", crate::unique()));
        fs::write(&path, text)?;
        Ok(path)
    }

    /// Sends a request as the administrator, and returns the status and the JSON of the response. `body` is YAML or
    /// JSON, or empty.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't answer.
    pub fn request(&self, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
        let ca = Certificates::of(&self.directory).ca.display().to_string();
        let mut options = vec!["--cacert", &ca, "--oauth2-bearer", ADMIN_TOKEN];
        if !body.is_empty() {
            options.extend(["--header", "Content-Type: application/yaml", "--data-raw", body]);
        }
        curl::request(&self.curl, method, &format!("https://127.0.0.1:{}{path}", self.port), &options)
    }

    /// Creates a namespace with a unique name, and returns that name.
    ///
    /// # Errors
    ///
    /// Fails if the server refuses.
    pub fn create_namespace(&self) -> io::Result<String> {
        let name = format!("test-{}", crate::unique());
        let body = format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}}}}}");
        curl::successful(self.request("POST", "/api/v1/namespaces", &body)?)?;
        Ok(name)
    }

    /// Starts a kube-scheduler that campaigns for a Lease, with a lease of `seconds` (at least 3). It logs
    /// "successfully acquired lease" when it leads, and exits when it has lost the Lease.
    ///
    /// # Errors
    ///
    /// Fails if the program can't be started.
    pub fn start_scheduler(&self, namespace: &str, lease: &str, seconds: u32) -> io::Result<Process> {
        let mut command = Command::new(servers::program(&SCHEDULER)?);
        command.env_clear().arg("--kubeconfig").arg(self.kubeconfig());
        command.args(["--secure-port=0", "--bind-address=127.0.0.1", "--leader-elect-retry-period=500ms"]);
        command.args(["--leader-elect-resource-namespace", namespace, "--leader-elect-resource-name", lease]);
        command.arg(format!("--leader-elect-lease-duration={seconds}s"));
        command.arg(format!("--leader-elect-renew-deadline={}s", seconds - 1));
        Process::spawn("kube-scheduler", command, &self.directory.join(format!("scheduler-{}.log", crate::unique())))
    }
}

fn spawn_api_server(program: &Path, cluster: &Cluster, etcd_port: u16) -> io::Result<Process> {
    let (directory, port) = (&cluster.directory, cluster.port);
    let files = Certificates::of(directory);
    let mut command = Command::new(program);
    command.env_clear().arg(format!("--etcd-servers=http://127.0.0.1:{etcd_port}"));
    command.args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", &format!("--secure-port={port}")]);
    command.args(["--endpoint-reconciler-type=none", "--service-cluster-ip-range=127.1.0.0/24"]);
    command.arg("--tls-cert-file").arg(&files.server).arg("--tls-private-key-file").arg(&files.server_key);
    command.arg("--authorization-mode=RBAC").arg("--token-auth-file").arg(directory.join("tokens.csv"));
    command.arg("--client-ca-file").arg(&files.ca);
    command.arg("--service-account-key-file").arg(&files.client);
    command.arg("--service-account-signing-key-file").arg(&files.client_key);
    command.arg(format!("--service-account-issuer=https://127.0.0.1:{port}"));
    let mut process = Process::spawn("kube-apiserver", command, &directory.join("kube-apiserver.log"))?;
    for path in ["/readyz", "/api/v1/namespaces/default"] {
        process.wait_ready(STARTUP_TIMEOUT, || curl::is_ready(port, || cluster.request("GET", path, "")))?;
    }
    Ok(process)
}
