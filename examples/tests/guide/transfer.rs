//! Runs the transfer of `docs/several-locks.md`, and drops it during a slow commit, as a disconnect would.

use pilotman::Locks;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use sqlx::PgPool;

transfer!();

/// A commit that changes account 1 waits for as long as the test holds the advisory lock 1.
const SCHEMA: &str = "
    CREATE TABLE accounts AS SELECT generate_series(1, 3) AS id, 1000::bigint AS balance;
    CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER stall AFTER UPDATE ON accounts INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.id = 1) EXECUTE FUNCTION stall()";

/// Returns when a query of the pool waits for a lock of this kind.
async fn until_blocked(pool: &PgPool, kind: &str) {
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = $1 AND application_name = '')";
    let blocked = async {
        while !sqlx::query_scalar::<_, bool>(sql).bind(kind).fetch_one(pool).await.unwrap() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    pilotman_testkit::wait::with_timeout("a query is blocked", blocked).await;
}

async fn interrupted_transfer_keeps_the_sum(locks_url: impl FnOnce(&Postgres) -> String) {
    let database = Postgres::start(&[]).unwrap();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    sqlx::raw_sql(SCHEMA).execute(&pool).await.unwrap();
    pilotman_sqlx::postgres::create_table(&pool).await.unwrap();
    let locks = Locks::connect(&locks_url(&database)).await.unwrap();
    let start = |from, to| {
        let (locks, pool) = (locks.clone(), pool.clone());
        tokio::spawn(async move { transfer(&locks, &pool, from, to, 100).await })
    };
    let mut stall = pool.begin().await.unwrap();
    sqlx::query("SELECT pg_advisory_xact_lock(1)").execute(&mut *stall).await.unwrap();

    let interrupted = start(1, 2);
    until_blocked(&pool, "advisory").await;
    interrupted.abort();
    // Without fences, this transfer would read the old balance of account 2, and only then wait for the commit.
    let next = start(2, 3);
    until_blocked(&pool, "transactionid").await;
    stall.commit().await.unwrap();
    next.await.unwrap().unwrap();

    let balances = sqlx::query_scalar::<_, i64>("SELECT balance FROM accounts ORDER BY id").fetch_all(&pool).await;
    assert_eq!(balances.unwrap(), [900, 1000, 1100]);
}

#[tokio::test]
async fn interrupted_transfer_keeps_the_sum_on_redis() {
    let redis = Node::start(&[]).unwrap();
    interrupted_transfer_keeps_the_sum(|_| redis.url()).await;
}

#[tokio::test]
async fn interrupted_transfer_keeps_the_sum_on_sessions() {
    interrupted_transfer_keeps_the_sum(Postgres::url).await;
}

#[tokio::test]
async fn interrupted_transfer_keeps_the_sum_on_the_lock_table() {
    interrupted_transfer_keeps_the_sum(|database| format!("{}?scope=lease", database.url())).await;
}
