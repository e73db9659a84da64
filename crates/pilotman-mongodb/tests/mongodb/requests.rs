//! Tests the commands that the backend sends, on a user's own client with careless settings.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use mongodb::Client;
use mongodb::bson::{Document, doc};
use mongodb::event::EventHandler;
use mongodb::event::command::CommandEvent;
use mongodb::options::ClientOptions;
use pilotman_core::{LockOptions, Locks, Primitive};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::mongodb::{DATABASE, Mongod};
use pilotman_testkit::wait::{until_async, with_timeout};

use crate::common::*;

pub(crate) struct Program {
    client: Client,
    pub(crate) locks: Locks,
    commands: Arc<Mutex<Vec<Document>>>,
    pub(crate) server: Mongod,
}

impl Program {
    async fn start() -> Option<Self> {
        let server = (!is_skipped("mongodb")).then(|| Mongod::start_primary(&[]).unwrap())?;
        Some(Self::on(server).await)
    }

    pub(crate) async fn on(server: Mongod) -> Self {
        let careless = "w=1&readConcernLevel=local&readPreference=secondary&retryWrites=true&retryReads=true";
        let url = server.url().replace("directConnection=true", careless);
        let (mut options, commands) = (ClientOptions::parse(url).await.unwrap(), Arc::<Mutex<Vec<_>>>::default());
        let log = commands.clone();
        options.command_event_handler = Some(EventHandler::callback(move |event| {
            if let CommandEvent::Started(started) = event
                && started.db == DATABASE
                && started.command_name != "hello"
            {
                log.lock().unwrap().push(started.command);
            }
        }));
        let client = Client::with_options(options).unwrap();
        Self { locks: open_with(MongoDb::database(client.database(DATABASE))), client, commands, server }
    }

    /// Acquires and releases the mutex `a`, and returns the commands since the last call.
    async fn lock(&self) -> Vec<Document> {
        self.locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
        self.take_commands()
    }

    pub(crate) fn take_commands(&self) -> Vec<Document> {
        std::mem::take(&mut self.commands.lock().unwrap())
    }

    /// Lets the client get over a restart, without a request of the locks.
    pub(crate) async fn reconnect(&self) {
        let admin = self.client.database("admin");
        until_async("the client reconnects", async || admin.run_command(doc! { "ping": 1 }).await.is_ok()).await;
    }

    fn locks_with_timeout(&self, timeout: Duration) -> Locks {
        let backend = MongoDb::database(self.client.database(DATABASE)).into_backend().unwrap();
        Locks::builder(backend).options(LockOptions::default().operation_timeout(timeout)).build()
    }

    async fn block_reads(&self) {
        let data = doc! { "failCommands": ["aggregate"], "blockConnection": true, "blockTimeMS": 60_000 };
        let fault = doc! { "configureFailPoint": "failCommand", "mode": "alwaysOn", "data": data };
        self.client.database("admin").run_command(fault).await.unwrap();
    }

    async fn fail_next_write(&self, mut data: Document) {
        data.insert("failCommands", vec!["findAndModify"]);
        let command = doc! { "configureFailPoint": "failCommand", "mode": { "times": 1 }, "data": data };
        self.client.database("admin").run_command(command).await.unwrap();
    }
}

pub(crate) fn read_concerns(commands: &[Document]) -> Vec<&str> {
    commands.iter().filter_map(|command| command.get_document("readConcern").ok()?.get_str("level").ok()).collect()
}

pub(crate) fn names(commands: &[Document]) -> String {
    Vec::from_iter(commands.iter().map(|command| command.keys().next().unwrap().as_str())).join(" ")
}

#[tokio::test]
async fn settings_of_the_client_do_not_weaken_the_commands() {
    let Some(program) = Program::start().await else { return };
    assert!(program.locks.capabilities().needs_runtime);
    let commands = program.lock().await;
    assert_eq!(names(&commands), "aggregate findAndModify findAndModify");
    assert_eq!(read_concerns(&commands), ["local"]);
    for write in &commands[1..] {
        assert_eq!(write.get_document("writeConcern").unwrap(), &doc! { "w": "majority", "j": true });
    }
    assert_eq!(names(&program.lock().await), "findAndModify findAndModify");

    program.locks.close().await;
    program.client.database(DATABASE).run_command(doc! { "ping": 1 }).await.expect("the client stays open");
}

#[tokio::test]
async fn failed_write_is_followed_by_a_read_and_never_repeated_by_the_driver() {
    let Some(program) = Program::start().await else { return };
    program.lock().await;
    let unconfirmed = doc! { "writeConcernError": { "code": 64, "errmsg": "waiting for replication timed out" } };
    for (fault, expected) in [
        (doc! { "closeConnection": true }, "findAndModify aggregate findAndModify findAndModify"),
        (doc! { "errorCode": 189 }, "findAndModify aggregate findAndModify findAndModify"),
        // The write took effect, and the read confirms it.
        (unconfirmed, "findAndModify aggregate findAndModify"),
    ] {
        program.fail_next_write(fault.clone()).await;
        let commands = program.lock().await;
        assert_eq!(names(&commands), expected, "{fault}");
        assert_eq!(read_concerns(&commands), ["linearizable"], "{fault}");
        assert!(program.locks.inspect("a", Primitive::Mutex).await.unwrap().holders.is_empty());
        program.commands.lock().unwrap().clear();
    }
}

#[tokio::test]
async fn grant_waits_for_a_majority() {
    let Some(program) = Program::start().await else { return };
    program.lock().await;
    let admin = program.client.database("admin");
    // Without new snapshots, the server counts no write as confirmed by a majority.
    let stall = |mode: &str| admin.run_command(doc! { "configureFailPoint": "disableSnapshotting", "mode": mode });
    stall("alwaysOn").await.unwrap();
    // One of the two writes gives up at once, and the other one waits.
    program.fail_next_write(doc! { "writeConcernError": { "code": 64, "errmsg": "timed out" } }).await;
    let mutexes = ["a", "b"].map(|name| program.locks.mutex(name));
    let mut acquires: FuturesUnordered<_> = mutexes.iter().map(|mutex| mutex.acquire()).collect();
    let early = tokio::time::timeout(Duration::from_secs(1), acquires.next()).await;
    assert!(early.is_err(), "a failover would undo this grant: {early:?}");

    stall("off").await.unwrap();
    // The next snapshot needs another write.
    collection(&program.client, "other").insert_one(doc! {}).await.unwrap();
    while let Some(guard) = with_timeout("a grant", acquires.next()).await {
        guard.unwrap().finish().await.unwrap();
    }
}

#[tokio::test]
async fn requests_that_time_out_leave_room_in_the_pool() {
    let Some(program) = Program::start().await else { return };
    program.block_reads().await;
    let locks = program.locks_with_timeout(Duration::from_millis(30));
    let started = Instant::now();
    let sent = || program.commands.lock().unwrap().len() as u64;
    let time_out = async || locks.inspect("a", Primitive::Mutex).await.unwrap_err();
    until_async("eight requests hang", async || {
        time_out().await;
        sent() >= 8
    })
    .await;
    for _ in 0..4 {
        time_out().await;
    }
    // Each of them keeps its place for a second.
    assert!(sent() <= 8 * (1 + started.elapsed().as_secs()), "{}", sent());
    program.client.database("admin").run_command(doc! { "ping": 1 }).await.unwrap();
}

#[tokio::test]
async fn renewals_get_past_requests_that_are_never_answered_in_real_time() {
    const LEASE: Duration = Duration::from_secs(6);
    let Some(program) = Program::start().await else { return };
    let locks = program.locks_with_timeout(Duration::from_secs(1));
    let guard = locks.mutex("held").lease(LEASE).acquire().await.unwrap();
    program.block_reads().await;
    // Two rounds are more than the client's pool has connections.
    for _ in 0..2 {
        let inspections = join_all((0..8).map(|_| locks.inspect("a", Primitive::Mutex))).await;
        assert!(inspections.iter().all(Result::is_err));
    }
    tokio::time::sleep(LEASE).await;
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn local_read_prepares_a_grant_but_proves_no_refusal() {
    let Some(program) = Program::start().await else { return };
    let rival = open(&program.server.url());
    program.lock().await;
    rival.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    assert_eq!(read_concerns(&program.lock().await), ["local"]);

    let _guard = rival.mutex("a").acquire().await.unwrap();
    assert!(program.locks.mutex("a").try_acquire().await.unwrap().is_none());
    assert_eq!(read_concerns(&program.take_commands()), ["local", "linearizable"]);
}
