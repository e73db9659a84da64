//! Tests calls in which another client writes between the read and the write that relies on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mongodb::Client;
use mongodb::event::EventHandler;
use mongodb::event::command::CommandEvent;
use mongodb::options::ClientOptions;
use pilotman_mongodb::MongoDb;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::mongodb::DATABASE;
use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::unique;
use pilotman_testkit::wait::{until, until_async};

use crate::common::*;

#[tokio::test]
async fn prune_spares_a_lock_that_is_taken_after_the_listing() {
    let Some(server) = shared_or_skip("mongodb") else { return };
    let name = unique();
    let mutex = open(&format!("{}&collection={name}", server.url())).mutex("a");
    mutex.acquire().await.unwrap().finish().await.unwrap();

    let proxy = Arc::new(Proxy::in_front_of(server.ports()[0]).unwrap());
    let url = format!("mongodb://127.0.0.1:{}/?directConnection=true", proxy.port());
    let (mut options, is_deleting) = (ClientOptions::parse(url).await.unwrap(), Arc::new(AtomicBool::new(false)));
    let (gate, is_reached) = (proxy.clone(), is_deleting.clone());
    options.command_event_handler = Some(EventHandler::callback(move |event| {
        if matches!(event, CommandEvent::Started(started) if started.command.contains_key("remove")) {
            gate.requests(Flow::Hold);
            is_reached.store(true, Ordering::SeqCst);
        }
    }));
    let database = Client::with_options(options).unwrap().database(DATABASE);
    let pruner = open_with(MongoDb::database(database).collection(name));
    let prune = until_async("a deletion", async || {
        pruner.prune(Duration::ZERO).await.unwrap();
        is_deleting.load(Ordering::SeqCst)
    });
    let overtake = async {
        until("a deletion", || is_deleting.load(Ordering::SeqCst)).await;
        let guard = mutex.acquire().await.unwrap();
        proxy.pass().unwrap();
        guard
    };
    let ((), guard) = tokio::join!(prune, overtake);
    assert!(pruner.mutex("a").try_acquire().await.unwrap().is_none(), "two holders");
    guard.finish().await.unwrap();
}
