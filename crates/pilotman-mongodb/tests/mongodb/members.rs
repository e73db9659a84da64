//! Tests replica sets that lack members.

use std::sync::Arc;
use std::time::Duration;

use mongodb::bson::doc;
use pilotman_core::ErrorKind::Unavailable;
use pilotman_core::backend::Backend;
use pilotman_core::{Locks, Primitive};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::mongodb::{DATABASE, MEMBER, Mongod, ReplicaSet, is_primary};
use pilotman_testkit::wait::{until_async, until_within};
use tokio::time::timeout;

use crate::common::*;

/// The time that the engine gives the members.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn set_that_was_never_initiated_is_explained() {
    if is_skipped("mongodb") {
        return;
    }
    let server = Mongod::start(&MEMBER).unwrap();
    let (error, text) = refusal(&open(&server.url())).await;
    assert!(error.kind() == Unavailable && text.contains("rs.initiate()"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: three servers and an election"]
async fn missing_majority_is_named_in_real_time() {
    if is_skipped("mongodb") {
        return;
    }
    let [primary, mut secondary, arbiter] = [(); 3].map(|()| Mongod::start(&MEMBER).unwrap());
    let host = |server: &Mongod| format!("127.0.0.1:{}", server.port());
    let members = vec![
        doc! { "_id": 0, "host": host(&primary) },
        doc! { "_id": 1, "host": host(&secondary), "priority": 0 },
        doc! { "_id": 2, "host": host(&arbiter), "arbiterOnly": true },
    ];
    let initiate = doc! { "replSetInitiate": { "_id": MEMBER[1], "members": members } };
    client(&primary.url()).await.database("admin").run_command(initiate).await.unwrap();
    until_within("the set has a primary", Duration::from_secs(60), || is_primary(primary.port())).await;
    open(&primary.url()).mutex("a").acquire().await.unwrap().finish().await.unwrap();

    secondary.process().kill().unwrap();
    let locks = Locks::new(MongoDb::from_url(&primary.url()).unwrap().into_backend().unwrap());
    let (attempt, inspection, findings) =
        tokio::join!(refusal(&locks), locks.inspect("b", Primitive::Mutex), locks.diagnose());
    for error in [attempt.0, inspection.unwrap_err(), findings.unwrap_err()] {
        assert!(error.kind() == Unavailable && error.to_string().contains("a majority of the members"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: three servers and an election"]
async fn one_member_that_answers_is_found_among_hung_ones_in_real_time() {
    if is_skipped("mongodb") {
        return;
    }
    let mut set = ReplicaSet::start().unwrap();
    let own_client = MongoDb::database(client(&set.url()).await.database(DATABASE));
    let sources = [MongoDb::from_url(&set.url()).unwrap(), own_client];
    let backends = sources.map(|source| Arc::new(source.into_backend().unwrap()) as Arc<dyn Backend>);
    let clients = backends.clone().map(|backend| Locks::builder_shared(backend).build());
    for locks in &clients {
        locks.check().await.unwrap();
    }
    let answers = async || {
        let ask = async |index: usize| {
            timeout(ANSWER_LIMIT, backends[index].extensions().failover.unwrap().any_member_answers()).await.ok()
        };
        [ask(0).await, ask(1).await]
    };

    let primary = set.primary().unwrap();
    set.process(primary).freeze().unwrap();
    set.process((primary + 1) % 3).freeze().unwrap();
    until_async("the last member answers", async || answers().await == [Some(true); 2]).await;
    set.process((primary + 2) % 3).freeze().unwrap();
    assert!(!answers().await.contains(&Some(true)));
    drop(set);
    until_async("dead members cost no time", async || answers().await == [Some(false); 2]).await;
}
