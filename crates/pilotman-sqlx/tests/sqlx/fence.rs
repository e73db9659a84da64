//! Tests `admit` beside the drivers of the backends, with fences from Redis.

use pilotman::mysql::mysql_async::{Conn, Opts, TxOpts};
use pilotman::postgres::tokio_postgres::{NoTls, connect};
use pilotman::{ErrorKind, Fence, Result, fence};
use pilotman_sqlx::{mysql, postgres};
use sqlx::{AssertSqlSafe, Executor, MySqlPool, PgPool};

use crate::{assert_error, open, unique, url_of};

/// Checks two ways to admit a fence and commit. Each must reject a fence that is older than one of the other.
async fn assert_shared_order(
    mut with_sqlx: impl AsyncFnMut(&Fence) -> Result<()>,
    mut with_driver: impl AsyncFnMut(&Fence) -> Result<()>,
) {
    let mutex = open(&url_of("redis")).mutex(unique("invoice")).fenced().unwrap();
    let mut fences = Vec::new();
    for _ in 0..3 {
        let guard = mutex.acquire().await.unwrap();
        fences.push(guard.fence());
        guard.release().await.unwrap();
    }
    with_sqlx(&fences[1]).await.unwrap();
    with_sqlx(&fences[1]).await.expect("a holder can write twice");
    assert_error(&with_driver(&fences[0]).await.unwrap_err(), ErrorKind::Stale, mutex.name());
    with_driver(&fences[2]).await.unwrap();
    assert_error(&with_sqlx(&fences[1]).await.unwrap_err(), ErrorKind::Stale, &fences[2].token().to_string());
    with_sqlx(&fences[0].clone().with_epoch(u32::MAX)).await.unwrap();
    assert_error(&with_sqlx(&fences[2]).await.unwrap_err(), ErrorKind::Stale, "epoch");
    let overlong = Fence::new("x".repeat(3000), "redis/mutex", 1).unwrap();
    assert_error(&with_sqlx(&overlong).await.unwrap_err(), ErrorKind::InvalidName, "bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_drivers_reject_the_stale_writes_of_each_other() {
    let url = url_of("postgres");
    let pool = PgPool::connect(&url).await.unwrap();
    let (mut client, connection) = connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    postgres::create_table(&pool).await.unwrap();
    let with_sqlx = async |fence: &Fence| {
        let (pool, fence) = (pool.clone(), fence.clone());
        let write = async move {
            let mut transaction = pool.begin().await.unwrap();
            postgres::admit(&mut transaction, &fence).await?;
            transaction.commit().await.unwrap();
            Ok(())
        };
        tokio::spawn(write).await.unwrap()
    };
    let with_driver = async |fence: &Fence| {
        let transaction = client.transaction().await.unwrap();
        fence::postgres::admit(&transaction, fence).await?;
        transaction.commit().await.unwrap();
        Ok(())
    };
    assert_shared_order(with_sqlx, with_driver).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_drivers_reject_the_stale_writes_of_each_other() {
    let url = url_of("mariadb");
    let sqlx_url = format!("{url}?sslmode=disabled&charset=utf8mb4&statement-cache-capacity=10&time-zone=%2B00:00");
    open(&sqlx_url).check().await.unwrap();
    let pool = MySqlPool::connect(&sqlx_url).await.unwrap();
    let mut connection = Conn::new(Opts::from_url(&format!("{url}?prefer_socket=false")).unwrap()).await.unwrap();
    mysql::create_table(&pool).await.unwrap();
    let with_sqlx = async |fence: &Fence| {
        let (pool, fence) = (pool.clone(), fence.clone());
        let write = async move {
            let mut transaction = pool.begin().await.unwrap();
            mysql::admit(&mut transaction, &fence).await?;
            transaction.commit().await.unwrap();
            Ok(())
        };
        tokio::spawn(write).await.unwrap()
    };
    let with_driver = async |fence: &Fence| {
        let mut transaction = connection.start_transaction(TxOpts::default()).await.unwrap();
        fence::mysql::admit(&mut transaction, fence).await?;
        transaction.commit().await.unwrap();
        Ok(())
    };
    assert_shared_order(with_sqlx, with_driver).await;

    let mut read_only = pool.begin_with("start transaction read only").await.unwrap();
    let error = mysql::admit(&mut read_only, &Fence::new("a", "redis/mutex", 1).unwrap()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "read-only");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_table_is_explained_and_concurrent_clients_create_it() {
    let (schema, fence) = (unique("empty"), Fence::new("a", "redis/mutex", 1).unwrap());
    let pool = PgPool::connect(&format!("{}?options[search_path]={schema}", url_of("postgres"))).await.unwrap();
    pool.execute(AssertSqlSafe(format!("create schema {schema}"))).await.unwrap();
    let error = postgres::admit(&mut pool.begin().await.unwrap(), &fence).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "the function create_table");
    for _ in 0..10 {
        tokio::try_join!(postgres::create_table(&pool), postgres::create_table(&pool)).unwrap();
        pool.execute("drop table pilotman_fence").await.unwrap();
    }
}
