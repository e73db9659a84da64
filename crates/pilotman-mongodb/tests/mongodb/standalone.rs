//! Tests servers that run without `--replSet`.

use std::pin::pin;
use std::time::Duration;

use mongodb::bson::doc;
use pilotman_core::ErrorKind::Misconfigured;
use pilotman_core::{Locks, Primitive};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::mongodb::{DATABASE, MEMBER, Mongod};
use pilotman_testkit::servers::{is_skipped, shared_or_skip};
use pilotman_testkit::wait::until_async;

use crate::common::*;
use crate::requests::{Program, names, read_concerns};

/// The first request after a restart can meet a broken connection.
async fn reconnect(locks: &Locks) {
    until_async("the server answers", async || locks.inspect("a", Primitive::Mutex).await.is_ok()).await;
}

#[tokio::test]
async fn hold_survives_a_crash_and_needs_only_ordinary_rights() {
    if is_skipped("mongodb") {
        return;
    }
    let mut server = Mongod::start(&[]).unwrap();
    let database = client(&server.url()).await.database(DATABASE);
    for role in ["read", "readWrite"] {
        database.run_command(doc! { "createUser": role, "pwd": "pw", "roles": [role] }).await.unwrap();
    }
    let port = server.port();
    let as_user = |user: &str| open(&format!("mongodb://{user}:pw@127.0.0.1:{port}/{DATABASE}"));
    let holder = as_user("readWrite");
    let guard = holder.mutex("a").lease(Duration::from_secs(600)).acquire().await.unwrap();

    server.restart(&["--auth"]).unwrap();
    let rival = as_user("readWrite");
    assert!(rival.mutex("a").try_acquire().await.unwrap().is_none());
    assert_eq!(as_user("read").inspect("a", Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(diagnosis(&rival).await, ["note replication", "fine permissions", "fine conditions"]);
    reconnect(&holder).await;
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn grant_waits_for_the_journal() {
    if is_skipped("mongodb") {
        return;
    }
    let server = Mongod::start(&[]).unwrap();
    let admin = client(&server.url()).await.database("admin");
    let pause_journal =
        |mode: &str| admin.run_command(doc! { "configureFailPoint": "pauseJournalFlusherBeforeFlush", "mode": mode });
    let locks = open(&server.url());
    let mutex = locks.mutex("a");
    mutex.acquire().await.unwrap().finish().await.unwrap();

    pause_journal("alwaysOn").await.unwrap();
    let mut acquire = pin!(mutex.acquire());
    let early = tokio::time::timeout(Duration::from_secs(1), &mut acquire).await;
    assert!(early.is_err(), "a crash would undo this grant");
    pause_journal("off").await.unwrap();
    acquire.await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn reads_are_weak_only_until_the_server_joins_a_set() {
    if is_skipped("mongodb") {
        return;
    }
    let mut program = Program::on(Mongod::start(&[]).unwrap()).await;
    program.locks.inspect("a", Primitive::Mutex).await.unwrap();
    let commands = program.take_commands();
    assert_eq!(read_concerns(&commands), ["local"]);
    assert_eq!(names(&commands), "aggregate findAndModify", "a read waits for the journal");

    program.server.restart(&MEMBER).unwrap();
    program.server.initiate(&[program.server.port()]).unwrap();
    program.reconnect().await;
    program.locks.inspect("a", Primitive::Mutex).await.unwrap();
    assert_eq!(read_concerns(&program.take_commands()).last(), Some(&"linearizable"));
}

#[tokio::test]
async fn member_that_was_restarted_alone_is_refused() {
    if is_skipped("mongodb") {
        return;
    }
    let mut server = Mongod::start_primary(&[]).unwrap();
    let database = client(&server.url()).await.database(DATABASE);
    let running = open_with(MongoDb::database(database.clone()));
    // After this, the next attempt begins with a write, which a standalone server accepts.
    running.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    // Alone, a member doesn't replay its oplog, and has only what is in a checkpoint.
    database.client().database("admin").run_command(doc! { "fsync": 1 }).await.unwrap();

    server.restart(&[]).unwrap();
    until_async("the client reconnects", async || database.run_command(doc! { "ping": 1 }).await.is_ok()).await;
    for locks in [running, open(&server.url()), open(&format!("mongodb://127.0.0.1:{}", server.port()))] {
        let (error, text) = refusal(&locks).await;
        assert!(error.kind() == Misconfigured && text.contains("belongs to a replica set"), "{text}");
    }
}

#[tokio::test]
async fn url_that_names_a_set_or_several_hosts_refuses_a_standalone_server() {
    let Some(other) = shared_or_skip("mongodb-standalone") else { return };
    let server = Mongod::start(&[]).unwrap();
    let admin = client(&server.url()).await.database("admin");
    let connections = async || {
        let status = admin.run_command(doc! { "serverStatus": 1 }).await.unwrap();
        status.get_document("connections").unwrap().get("totalCreated").cloned().unwrap()
    };
    let check_refusal = async |locks: &Locks| {
        let before = connections().await;
        let (error, text) = refusal(locks).await;
        assert!(error.kind() == Misconfigured && text.contains("a standalone server must be the only host"), "{text}");
        assert_ne!(connections().await, before, "each attempt looks at the server again");
    };
    let locks = open(&server.url().replace("directConnection=true", "replicaSet=rs"));
    check_refusal(&locks).await;
    check_refusal(&locks).await;
    check_refusal(&open(&format!("{}&replicaSet=rs", server.url()))).await;
    check_refusal(&open(&format!("mongodb://127.0.0.1:{},127.0.0.1:{}", server.port(), other.ports()[0]))).await;
}
