//! Uses its own TLS connections beside locks: `own-stack MODE REDIS_URL POSTGRES_URL`.
//!
//! The mode says what happens before the program installs its provider: nothing (`install-first`), locks work while
//! its own clients panic (`lock-first`), or locks fail with advice (`fail-first`).

use pilotman::{ErrorKind, Locks};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::{ConnectOptions, Connection};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The line that `docs/installation.md` advises. `cargo xtask own-stack` copies it from that page.
#[cfg(not(pilotman_no_tls_provider))]
fn install_provider() {
    include!("advice.rs")
}

#[cfg(pilotman_no_tls_provider)]
#[allow(deprecated, reason = "only ring is built")]
fn install_provider() {
    rustls::crypto::ring::default_provider().install_default().ok();
}

async fn lock_once(url: &str) -> pilotman::Result<()> {
    let locks = Locks::connect(url).await?;
    locks.mutex("invoice:42").acquire().await?.release().await?;
    locks.close().await;
    Ok(())
}

async fn ping_redis(url: String) -> Result<(), Error> {
    let mut cache = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    assert_eq!(redis::cmd("PING").query_async::<String>(&mut cache).await?, "PONG");
    Ok(())
}

async fn ping_postgres(url: String, mode: PgSslMode) -> Result<(), Error> {
    let options = url.parse::<PgConnectOptions>()?.ssl_mode(mode);
    Ok(options.connect().await?.ping().await?)
}

async fn assert_panics(ping: impl Future<Output = Result<(), Error>> + Send + 'static) {
    eprintln!("own-stack: the following panic of rustls is expected");
    let panic = tokio::spawn(ping).await.expect_err("rustls can't choose a provider");
    assert!(panic.to_string().contains("CryptoProvider"), "{panic}");
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, mode, redis, postgres] = &arguments[..] else { return Err("expected a mode and two URLs".into()) };
    for url in [redis, postgres] {
        match mode.as_str() {
            "install-first" => {}
            "lock-first" => lock_once(url).await?,
            "fail-first" => {
                let error = lock_once(url).await.expect_err("there is no provider");
                assert!(error.kind() == ErrorKind::Misconfigured, "{error}");
                assert!(error.to_string().contains("install_default()"), "{error}");
            }
            _ => return Err("unknown mode".into()),
        }
    }

    if mode == "lock-first" {
        // This build has both providers, and none is installed. sqlx names its own, except for `verify-ca`.
        ping_postgres(postgres.clone(), PgSslMode::VerifyFull).await?;
        assert_panics(ping_postgres(postgres.clone(), PgSslMode::VerifyCa)).await;
        assert_panics(ping_redis(redis.clone())).await;
    }

    assert!(rustls::crypto::CryptoProvider::get_default().is_none(), "a provider is already installed");
    install_provider();

    ping_redis(redis.clone()).await?;
    for mode in [PgSslMode::Require, PgSslMode::VerifyCa, PgSslMode::VerifyFull] {
        ping_postgres(postgres.clone(), mode).await?;
    }
    for url in [redis, postgres] {
        lock_once(url).await?;
    }
    Ok(())
}
