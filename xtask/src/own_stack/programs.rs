//! Builds `testing/own-stack` with each choice of providers, and runs it against real servers.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use pilotman_testkit::servers::mysql::{self, Flavour, MySql};
use pilotman_testkit::servers::postgres::{self, Postgres};
use pilotman_testkit::servers::{self, redis};
use pilotman_testkit::{needs, net};

use crate::{shell, test, workspace};

/// The servers of the backends that use an HTTP client, which needs a provider even without TLS.
const HTTP_SERVERS: [&str; 3] = ["azurite", "kubernetes", "minio"];

/// What the program prints for a lock that has no provider.
const KIND: &str = "Misconfigured: ";
const NO_PROVIDER: &str = "this program has no crypto provider for TLS; enable pilotman's Cargo feature `tls`";

pub(super) fn check(project: &Path, install: bool) -> Result<()> {
    let backends = ["azure", "etcd", "kubernetes", "mysql", "postgres", "redis", "s3"];
    let backends: Vec<_> = backends.into_iter().filter_map(needs::of).collect();
    test::prepare(&backends, &test::Options::requiring_servers(install))?;

    let servers = TlsServers::start()?;
    let build = |features| Program::build(project, features, &servers);
    check_without_provider(&build("others")?)?;

    let with_ring = build("others,ring")?;
    check_beside_own_clients(&with_ring, &servers)?;
    check_other_backends(&with_ring, &servers)?;

    check_beside_own_clients(&build("aws-lc-rs")?, &servers)?;
    check_with_both_providers(&build("ring,tls")?, &servers)
}

/// A URL that may use TLS fails even if its server has none, and the error's way out works.
fn check_without_provider(program: &Program) -> Result<()> {
    let postgres = Postgres::start_with(postgres::Encryption::Off, &[])?;
    let mariadb = MySql::start_with(Flavour::MariaDb, mysql::Encryption::Off, &[])?;
    let (redis, etcd) = (shared_url("redis")?, shared_url("etcd")?);
    for (url, way_out, url_without_tls) in [
        (postgres.url(), "sslmode=disable", format!("{}?sslmode=disable", postgres.url())),
        (mariadb.url(), "ssl-mode=disabled", format!("{}?ssl-mode=disabled", mariadb.url())),
        (etcd.replace("etcd://", "etcds://"), "etcd:// instead of etcds://", etcd),
        (redis.replace("redis://", "rediss://"), "redis:// instead of rediss://", redis),
    ] {
        program.fails(&[&lock(&url)], &[KIND, &format!("{NO_PROVIDER}, or turn TLS off with {way_out}")])?;
        program.succeeds(&[&lock(&url_without_tls)])?;
    }

    let [nobody, second, third] = [(); 3].map(|()| net::free_address());
    let mut refused = vec![
        format!("postgres+table://app@{nobody}/shop"),
        format!("mssql://app:secret@{nobody}/shop"),
        format!("rediss-cluster://{nobody}"),
        format!("rediss-sentinel://{nobody}/main"),
        format!("redlock://?node=rediss://{nobody}&node=rediss://{second}&node=rediss://{third}"),
    ];
    for server in HTTP_SERVERS {
        refused.push(shared_url(server)?);
    }
    for url in refused {
        program.fails(&[&lock(&url)], &[KIND, NO_PROVIDER])?;
    }

    // A Unix socket has no TLS.
    let (directory, port) = (postgres.directory().display(), postgres.port());
    let login = format!("user={}&password={}", postgres::LOCKER, postgres::PASSWORD);
    program.succeeds(&[&lock(&format!("postgres:///{}?host={directory}&port={port}&{login}", postgres::DATABASE))])?;
    let login = format!("user={}&password={}", mysql::LOCKER, mysql::PASSWORD);
    program.succeeds(&[&lock(&format!("mysql:///{}?socket={}&{login}", mysql::DATABASE, mariadb.socket().display()))])
}

/// The program installs no provider. Its clients and the locks work, whichever connect first.
fn check_beside_own_clients(program: &Program, servers: &TlsServers) -> Result<()> {
    let [lock_redis, lock_postgres, ping_redis, ping_postgres] = &servers.steps()?;
    program.succeeds(&[lock_redis, lock_postgres, "none-installed", ping_redis, ping_postgres])?;
    program.succeeds(&[ping_redis, lock_redis])?;
    program.succeeds(&[ping_postgres, lock_postgres])
}

/// Each backend runs in a process of its own, because another's driver may install the provider.
fn check_other_backends(program: &Program, servers: &TlsServers) -> Result<()> {
    for server in HTTP_SERVERS {
        program.succeeds(&[&lock(&shared_url(server)?), "none-installed"])?;
    }
    let mariadb = MySql::start_with(Flavour::MariaDb, mysql::Encryption::Required, &[])?;
    let [.., ping_redis, ping_postgres] = &servers.steps()?;
    program.succeeds(&[&lock(&mariadb.url()), ping_redis, ping_postgres])?;

    // The login to Entra ID has its own HTTP client. It reaches a server whose certificate it doesn't trust.
    let server = format!("https://127.0.0.1:{}", servers.redis.node.port());
    let mut login = program.command(&[&lock(&format!("azblob://locks?account=a1b&auth=entra&endpoint={server}/a1b"))]);
    login.envs([("AZURE_TENANT_ID", "tenant"), ("AZURE_CLIENT_ID", "client"), ("AZURE_CLIENT_SECRET", "secret")]);
    login.env("AZURE_AUTHORITY_HOST", server).env("SSL_CERT_FILE", servers.postgres_authority()?);
    expect_failure(&mut login, &["can't log in to Entra ID"])
}

/// rustls has no default then. The locks still work, and the manual's line mends the program's own clients.
fn check_with_both_providers(program: &Program, servers: &TlsServers) -> Result<()> {
    let [lock_redis, lock_postgres, ping_redis, ping_postgres] = &servers.steps()?;
    program.succeeds(&[lock_redis, lock_postgres, "none-installed"])?;
    program.fails(&[ping_redis], &["Could not automatically determine the process-level CryptoProvider"])?;
    program.succeeds(&["install", ping_redis, ping_postgres, lock_redis, lock_postgres])
}

fn lock(url: &str) -> String {
    format!("lock={url}")
}

fn shared_url(server: &str) -> Result<String> {
    Ok(servers::shared(server)?.url().to_owned())
}

/// The servers of the program's own clients. They accept only TLS.
struct TlsServers {
    redis: redis::Tls,
    postgres: Postgres,
}

impl TlsServers {
    fn start() -> Result<Self> {
        let postgres = Postgres::start_with(postgres::Encryption::Required, &[])?;
        Ok(Self { redis: redis::Tls::start(&[])?, postgres })
    }

    fn postgres_authority(&self) -> Result<PathBuf> {
        Ok(self.postgres.certificates().context("PostgreSQL has no certificates")?.ca)
    }

    /// Returns the steps that lock on Redis and PostgreSQL, and those that ping them.
    fn steps(&self) -> Result<[String; 4]> {
        let redis = format!("rediss://:{}@127.0.0.1:{}", redis::ADMIN_PASSWORD, self.redis.node.port());
        // Only in this mode does sqlx need the default provider.
        let authority = self.postgres_authority()?;
        let postgres = format!("{}?sslmode=verify-ca&sslrootcert={}", self.postgres.url_by_name(), authority.display());
        Ok([lock(&redis), lock(&postgres), format!("redis={redis}"), format!("sqlx={postgres}")])
    }
}

/// The latest build of the project. The next build replaces it.
struct Program {
    path: PathBuf,
    /// The authority that stands in for the system's.
    authority: PathBuf,
}

impl Program {
    /// Compiles with the tests' profile, and so reuses some of their dependencies.
    fn build(project: &Path, features: &str, servers: &TlsServers) -> Result<Self> {
        let target = workspace::metadata()?.target_directory;
        let mut cargo = shell::cargo();
        cargo.current_dir(project).args(["build", "--quiet", "--features", features]);
        cargo.arg("--config").arg(workspace::root().join(".cargo/config.toml"));
        shell::run(cargo.arg("--target-dir").arg(&target))?;
        Ok(Self { path: target.join("debug/own-stack"), authority: servers.redis.certificates.ca.clone() })
    }

    fn command(&self, steps: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        // The developer's own variables could select other servers or TLS modes.
        command.args(steps).env_clear().env("SSL_CERT_FILE", &self.authority);
        command
    }

    fn succeeds(&self, steps: &[&str]) -> Result<()> {
        shell::run(&mut self.command(steps))
    }

    fn fails(&self, steps: &[&str], messages: &[&str]) -> Result<()> {
        expect_failure(&mut self.command(steps), messages)
    }
}

fn expect_failure(command: &mut Command, messages: &[&str]) -> Result<()> {
    let line = shell::line(command);
    let output = command.output().with_context(|| format!("cannot start `{line}`"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_expected = !output.status.success() && messages.iter().all(|message| errors.contains(message));
    ensure!(is_expected, "`{line}` must fail with {messages:?}, but ended with {}: {errors}", output.status);
    Ok(())
}
