//! Opens the fences that 0.1.1 has left on each kind of resource. Only the library writes them.
//!
//! `data/fences/RESOURCE.jsonl` is a dump after one write with the [`stored_fence`]. The stand-ins for SQL Server and
//! Oracle Database can't keep fences.

use pilotman::mysql::mysql_async::TxOpts;
use pilotman::postgres::tokio_postgres::{self, NoTls};
use pilotman::redis::redis;
use pilotman::{ErrorKind, Fence, Result, fence};
use pilotman_testkit::servers::is_skipped;

use crate::places::{self, Place, block_on};
use crate::{data_directory, read};

fn stored_fence() -> Fence {
    fence_at(2, 7)
}

fn fence_at(epoch: u32, token: u64) -> Fence {
    Fence::new("invoice 42/é&co", "redis/mutex", token).unwrap().with_epoch(epoch)
}

/// Checks that the resource refuses every earlier holder, and admits the same one.
fn check<P: Place>(resource: &str, mut place: P, write: impl AsyncFn(&P, &Fence) -> Result<()>) {
    place.restore(&read(&data_directory().join(format!("fences/{resource}.jsonl"))));
    for earlier in [fence_at(2, 6), fence_at(1, 8)] {
        assert_eq!(block_on(write(&place, &earlier)).unwrap_err().kind(), ErrorKind::Stale, "{earlier}");
    }
    block_on(write(&place, &stored_fence())).unwrap();
}

#[test]
fn on_a_file() {
    check("file", places::Directory::of_files(), async |place, fence| {
        fence::file::write(place.path().join("report"), fence, "text")
    });
}

#[test]
fn on_redis() {
    if is_skipped("redis") {
        return;
    }
    check("redis", places::Redis::with_nodes(1), async |place, fence| {
        let client = redis::Client::open(place.url()).unwrap();
        fence::redis::set(&mut client.get_multiplexed_async_connection().await.unwrap(), fence, "report", "text").await
    });
}

#[test]
fn on_postgres() {
    if is_skipped("postgres") {
        return;
    }
    check("postgres", places::Postgres::sessions(), async |place, fence| {
        let (mut client, connection) = tokio_postgres::connect(&place.url(), NoTls).await.unwrap();
        tokio::spawn(connection);
        fence::postgres::admit(&client.transaction().await.unwrap(), fence).await
    });
}

#[test]
fn on_mysql() {
    if is_skipped("mariadb") {
        return;
    }
    check("mysql", places::MySql::sessions(), async |place, fence| {
        let mut connection = place.connect().await;
        fence::mysql::admit(&mut connection.start_transaction(TxOpts::default()).await.unwrap(), fence).await
    });
}

#[test]
fn on_a_blob() {
    if is_skipped("azurite") {
        return;
    }
    check("azure", places::Azure::leases(), async |place, fence| {
        fence::azure::upload(&place.client().blob_client("report"), fence, "text", None).await
    });
}
