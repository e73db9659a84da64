//! Shows that axum accepts handlers with each kind of work, which needs their futures to be `Send`.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use pilotman::Locks;

const LIMIT: Duration = Duration::from_secs(10);

type Error = Box<dyn std::error::Error + Send + Sync>;

async fn parse(text: &str) -> Result<u32, std::num::ParseIntError> {
    tokio::task::yield_now().await;
    text.parse()
}

/// The work borrows from the handler, and its `?` needs no annotation.
async fn add_one(locks: &Locks, kind: &str, sum: &mut u32) -> Result<(), Error> {
    let text = "1".to_owned();
    let mutex = locks.mutex("a");
    let one: Result<u32, Error> = match kind {
        "plain" => mutex.acquire_timeout(LIMIT).await?.run(async |_| Ok(parse(&text).await?)).await?,
        "fenced" => mutex.fenced()?.acquire_timeout(LIMIT).await?.run(async |_| Ok(parse(&text).await?)).await?,
        "upgradeable" => locks.rw_lock("a").upgradeable_read().await?.run(async |_| Ok(parse(&text).await?)).await?,
        "group" => locks.acquire_all_timeout([kind, "a"], LIMIT).await?.run(async |_| Ok(parse(&text).await?)).await?,
        "fenced group" => {
            locks.acquire_all_fenced([&text], LIMIT).await?.run(async |_| Ok(parse(&text).await?)).await?
        }
        _ => {
            let look_up = async || Ok(parse(&text).await?.checked_sub(2));
            mutex.get_or_fill(LIMIT, look_up, async |_| Ok(parse(&text).await?)).await?
        }
    };
    *sum += one?;
    Ok(())
}

async fn handler(State(locks): State<Locks>) -> String {
    let mut sum = 0;
    for kind in ["plain", "fenced", "upgradeable", "group", "fenced group", "fill"] {
        add_one(&locks, kind, &mut sum).await.unwrap();
    }
    sum.to_string()
}

#[tokio::test]
async fn axum_accepts_each_kind_of_work() {
    let _: Router<Locks> = Router::new().route("/", get(handler));
    assert_eq!(handler(State(Locks::memory())).await, "6");
}
