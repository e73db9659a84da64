//! Tests the commands that the backend sends, on a user's own client with careless settings.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mongodb::Client;
use mongodb::bson::{Document, doc};
use mongodb::event::EventHandler;
use mongodb::event::command::CommandEvent;
use mongodb::options::ClientOptions;
use pilotman_core::{LockOptions, Locks, Primitive};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::mongodb::{DATABASE, Mongod};
use pilotman_testkit::wait::until_async;

use crate::common::*;

struct Program {
    client: Client,
    locks: Locks,
    commands: Arc<Mutex<Vec<Document>>>,
    _server: Mongod,
}

impl Program {
    async fn start() -> Option<Self> {
        let server = (!is_skipped("mongodb")).then(|| Mongod::start_primary(&[]).unwrap())?;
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
        Some(Self { locks: open_with(MongoDb::database(client.database(DATABASE))), client, commands, _server: server })
    }

    /// Acquires and releases the mutex `a`, and returns the commands since the last call.
    async fn lock(&self) -> Vec<Document> {
        self.locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
        std::mem::take(&mut self.commands.lock().unwrap())
    }

    async fn fail_next_write(&self, mut data: Document) {
        data.insert("failCommands", vec!["findAndModify"]);
        let command = doc! { "configureFailPoint": "failCommand", "mode": { "times": 1 }, "data": data };
        self.client.database("admin").run_command(command).await.unwrap();
    }
}

fn names(commands: &[Document]) -> String {
    Vec::from_iter(commands.iter().map(|command| command.keys().next().unwrap().as_str())).join(" ")
}

#[tokio::test]
async fn settings_of_the_client_do_not_weaken_the_commands() {
    let Some(program) = Program::start().await else { return };
    assert!(program.locks.capabilities().needs_runtime);
    let commands = program.lock().await;
    assert_eq!(names(&commands), "aggregate findAndModify findAndModify");
    assert_eq!(commands[0].get_document("readConcern").unwrap(), &doc! { "level": "linearizable" });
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
        assert_eq!(names(&program.lock().await), expected, "{fault}");
        assert!(program.locks.inspect("a", Primitive::Mutex).await.unwrap().holders.is_empty());
        program.commands.lock().unwrap().clear();
    }
}

#[tokio::test]
async fn requests_that_time_out_leave_room_in_the_pool() {
    let Some(program) = Program::start().await else { return };
    let data = doc! { "failCommands": ["aggregate"], "blockConnection": true, "blockTimeMS": 60_000 };
    let fault = doc! { "configureFailPoint": "failCommand", "mode": "alwaysOn", "data": data };
    program.client.database("admin").run_command(fault).await.unwrap();
    let backend = MongoDb::database(program.client.database(DATABASE)).into_backend().unwrap();
    let options = LockOptions::default().operation_timeout(Duration::from_millis(50));
    let locks = Locks::builder(backend).options(options).build();
    for _ in 0..20 {
        locks.inspect("a", Primitive::Mutex).await.unwrap_err();
    }
    let sent = || program.commands.lock().unwrap().len();
    until_async("eight requests hang", async || sent() >= 8).await;
    program.client.database("admin").run_command(doc! { "ping": 1 }).await.unwrap();
    assert_eq!(sent(), 8);
}
