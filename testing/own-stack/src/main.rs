//! Uses its own connections beside locks. Each argument is a step, and the first one that fails ends the program:
//!
//! - `lock=URL` acquires and releases a lock.
//! - `redis=URL` and `sqlx=URL` ping a server with the program's own client.
//! - `install` installs aws-lc-rs, as `docs/installation.md` advises for a program with both providers.
//! - `none-installed` checks that the process has no default provider.

use std::process::ExitCode;

use pilotman::Locks;
use rustls::crypto::CryptoProvider;
use sqlx::{Connection, PgConnection};

type Error = Box<dyn std::error::Error>;

async fn lock(url: &str) -> pilotman::Result<()> {
    let locks = Locks::connect(url).await?;
    locks.mutex("invoice:42").acquire().await?.release().await?;
    locks.close().await;
    Ok(())
}

async fn ping_redis(url: &str) -> redis::RedisResult<()> {
    let mut cache = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    redis::cmd("PING").exec_async(&mut cache).await
}

async fn run(step: &str) -> Result<(), Error> {
    match step.split_once('=').unwrap_or((step, "")) {
        ("lock", url) => lock(url).await.map_err(|error| format!("{:?}: {error}", error.kind()))?,
        ("redis", url) => ping_redis(url).await?,
        ("sqlx", url) => PgConnection::connect(url).await?.ping().await?,
        #[cfg(feature = "tls")]
        ("install", _) => {
            rustls::crypto::aws_lc_rs::default_provider().install_default().ok();
        }
        ("none-installed", _) => assert!(CryptoProvider::get_default().is_none(), "a provider is installed"),
        _ => return Err("unknown step".into()),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    for step in std::env::args().skip(1) {
        if let Err(error) = run(&step).await {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
