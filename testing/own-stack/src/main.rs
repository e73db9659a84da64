//! Uses its own TLS connections beside locks: `own-stack MODE REDIS_URL POSTGRES_URL`.
//!
//! The mode says what happens before the program installs its provider: nothing (`install-first`), locks and sqlx work
//! (`lock-first`), or locks fail with advice (`fail-first`).

use pilotman::{ErrorKind, Locks};
use sqlx::Connection;

async fn lock_once(url: &str) -> pilotman::Result<()> {
    let locks = Locks::connect(url).await?;
    locks.mutex("invoice:42").acquire().await?.release().await?;
    locks.close().await;
    Ok(())
}

async fn assert_redis_panics(url: &str) {
    eprintln!("own-stack: the following panic of rustls is expected");
    let client = redis::Client::open(url).expect("the URL is valid");
    let connecting = tokio::spawn(async move { client.get_multiplexed_async_connection().await });
    let panic = connecting.await.expect_err("rustls can't choose a provider");
    assert!(panic.to_string().contains("CryptoProvider"), "{panic}");
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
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
        // This build has both providers, and none is installed. sqlx names its own, but redis-rs names none.
        sqlx::PgConnection::connect(postgres).await?.ping().await?;
        assert_redis_panics(redis).await;
    }

    rustls::crypto::ring::default_provider().install_default().expect("no provider is installed yet");

    let mut cache = redis::Client::open(redis.as_str())?.get_multiplexed_async_connection().await?;
    assert_eq!(redis::cmd("PING").query_async::<String>(&mut cache).await?, "PONG");
    sqlx::PgConnection::connect(postgres).await?.ping().await?;
    for url in [redis, postgres] {
        lock_once(url).await?;
    }
    Ok(())
}
