//! Runs the conformance suite on a replica set of one. With `--include-ignored`, it also runs on a standalone server,
//! on the oldest server, and with a user's own client.

use std::any::Any;
use std::sync::LazyLock;
use std::time::Duration;

use pilotman_conformance::UnderTest;
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::{is_available, is_skipped, shared};
use tokio::runtime::Runtime;

fn own_client(url: &str) -> MongoDb {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    // The suite may call this inside another runtime.
    let connect = || RUNTIME.block_on(mongodb::Client::with_uri_str(url)).unwrap();
    MongoDb::database(std::thread::scope(|scope| scope.spawn(connect).join()).unwrap().database("locks"))
}

fn on(server: &'static str, name: &str, options: fn(&str) -> MongoDb) -> UnderTest {
    // A place is `PORT-UNIQUE`. For a listing it has no port, and the backend is never used.
    let connect = move |place: &str| {
        let port = place.split_once('-').map_or("1", |(port, _)| port);
        let url = format!("mongodb://127.0.0.1:{port}/locks");
        options(&url).collection(format!("locks-{place}")).into_backend().unwrap()
    };
    UnderTest::new(name, connect)
        .each_case(move || {
            let port = shared(server).unwrap().ports()[0];
            (format!("{port}-{}", pilotman_testkit::unique()), Box::new(()) as Box<dyn Any>)
        })
        .short_lease(Duration::from_secs(3))
        .names(100)
        .waiters(200)
        .settle(Duration::from_millis(400))
}

fn main() -> std::process::ExitCode {
    let from_url = |url: &str| MongoDb::from_url(url).unwrap();
    let mut all = Vec::new();
    if !is_skipped("mongodb") {
        all.push(on("mongodb", "mongodb", from_url));
        all.push(on("mongodb", "mongodb-own-client", own_client).async_only().full_tier_only());
    }
    if !is_skipped("mongodb-standalone") {
        all.push(on("mongodb-standalone", "mongodb-standalone", from_url).async_only().full_tier_only());
    }
    if is_available("mongodb-oldest") {
        all.push(on("mongodb-oldest", "mongodb-oldest", from_url).async_only().full_tier_only());
    }
    pilotman_conformance::main_all(all)
}
