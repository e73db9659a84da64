//! Creates the client, and sends commands to the primary.
//!
//! Every request is a `run_command`. It ignores a client's concerns and read preference, and the driver repeats it only
//! if an overloaded server has refused to start it.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use mongodb::bson::{Document, doc};
use mongodb::error::Result as Reply;
use mongodb::options::ClientOptions;
use mongodb::{Client, Database};
use pilotman_core::backend::{Environment, before_timeout, within};
use pilotman_core::{Error, Result};
use tokio::sync::Semaphore;

use crate::failure::{self, NO_PRIMARY_ADVICE};
use crate::options::Source;
use crate::task::in_task;
use crate::{MongoDb, members};

/// The time limit for finding the primary and logging in for the first time.
pub(crate) const SETUP_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const USUAL_SELECTION: Duration = Duration::from_millis(1500);
const LONGEST_SELECTION: Duration = Duration::from_secs(3);
/// The server ends a command after this time, or after a longer operation timeout. Without a majority, it would wait
/// for ever.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Firewalls drop idle connections silently.
const MAX_IDLE_TIME: Duration = Duration::from_secs(60);
const MAX_REQUESTS: usize = 32;
/// A request that was cancelled keeps its connection for a moment, so the pool needs more than [`MAX_REQUESTS`].
const POOL_SIZE: u32 = 200;
/// The program's pool has ten connections by default.
const MAX_REQUESTS_OF_PROGRAM: usize = 8;
const MAX_APP_NAME_BYTES: usize = 128;

pub(crate) struct Connection {
    pub(crate) options: MongoDb,
    environment: OnceLock<Environment>,
    /// On the client of a URL. The program's client is never here, so it is never closed.
    database: Mutex<Option<Database>>,
    /// Limits the use of the program's pool. Unlike the protocol's limit, it also counts requests that were cancelled.
    permits: Option<Arc<Semaphore>>,
}

impl Connection {
    pub(crate) fn new(options: MongoDb) -> Self {
        let permits = options.has_client_of_program().then(|| Arc::new(Semaphore::new(MAX_REQUESTS_OF_PROGRAM)));
        Self { options, environment: OnceLock::new(), database: Mutex::new(None), permits }
    }

    pub(crate) fn start(&self, environment: &Environment) {
        self.environment.get_or_init(|| environment.clone());
    }

    pub(crate) fn environment(&self) -> &Environment {
        self.environment.get().expect("the protocol starts a store before it uses it")
    }

    pub(crate) fn max_requests(&self) -> usize {
        if self.options.has_client_of_program() { MAX_REQUESTS_OF_PROGRAM } else { MAX_REQUESTS }
    }

    fn database(&self) -> MutexGuard<'_, Option<Database>> {
        self.database.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn open(&self) -> Reply<Database> {
        if let Some(database) = &*self.database() {
            return Ok(database.clone());
        }
        let text = match &self.options.source {
            Source::Url { connection_string, .. } => connection_string.clone(),
            Source::Program(database) => return Ok(database.clone()),
        };
        let mut options = in_task(async { ClientOptions::parse(text).await }).await?;
        let environment = self.environment();
        options.retry_reads = Some(false);
        options.retry_writes = Some(false);
        options.max_adaptive_retries = Some(0);
        options.server_selection_timeout = Some(selection_timeout(environment.operation_timeout));
        options.connect_timeout.get_or_insert(CONNECT_TIMEOUT);
        options.max_idle_time = Some(MAX_IDLE_TIME);
        // By default, two logins that get no answer would block all others.
        options.max_pool_size = Some(POOL_SIZE);
        options.max_connecting = Some(POOL_SIZE);
        options.app_name.get_or_insert_with(|| environment.labelled("pilotman", MAX_APP_NAME_BYTES));
        let database = Client::with_options(options)?.database(&self.options.database);
        Ok(self.database().get_or_insert(database).clone())
    }

    /// Sends a command once, and returns the driver's result.
    pub(crate) async fn send(&self, command: Document) -> Reply<Document> {
        self.send_to(&self.options.database, command).await
    }

    pub(crate) async fn send_to(&self, database: &str, mut command: Document) -> Reply<Document> {
        let database = self.open().await?.client().database(database);
        let limit = self.environment().operation_timeout.max(SERVER_TIMEOUT);
        if !command.contains_key("maxTimeMS") {
            command.insert("maxTimeMS", millis(limit));
        }
        let permit = match &self.permits {
            Some(permits) => Some(permits.clone().acquire_owned().await.expect("the semaphore is never closed")),
            None => None,
        };
        let reply = in_task(async move {
            let _permit = permit;
            database.run_command(command).await
        })
        .await;
        if reply.as_ref().is_err_and(failure::has_no_servers) {
            // This client would never look at a server again.
            *self.database() = None;
        }
        reply
    }

    pub(crate) async fn run(&self, command: Document) -> Result<Document> {
        self.send(command).await.map_err(|cause| failure::convert(&cause, &self.options))
    }

    /// Finds the server and logs in, which can take longer than a request may. Returns how it describes itself.
    pub(crate) async fn hello(&self) -> Result<Document> {
        let mut last = None;
        let hello = async {
            loop {
                match self.send(doc! { "hello": 1 }).await {
                    Err(cause) if failure::is_still_searching(&cause) => last = Some(cause),
                    reply => break reply.map_err(|cause| failure::convert(&cause, &self.options)),
                }
            }
        };
        let reply = within(&self.environment().clock, SETUP_TIMEOUT, hello).await;
        reply.or_else(|| Some(Err(failure::convert(&last?, &self.options)))).unwrap_or_else(|| {
            let message = format!("no primary of MongoDB answered within {SETUP_TIMEOUT:?}");
            Err(Error::unavailable(message).with_advice(NO_PRIMARY_ADVICE))
        })
    }

    pub(crate) async fn any_member_answers(&self) -> bool {
        let Ok(database) = self.open().await else { return false };
        members::any_answers(&database).await
    }

    pub(crate) fn close(&self) {
        if let Some(database) = &*self.database() {
            // The driver says goodbye to the server without a time limit, so nobody waits for it.
            let client = database.client().clone();
            tokio::spawn(async { client.shutdown().immediate(true).await });
        }
    }
}

/// The driver searches for this long even if every server refuses the connection, so it gets only a part of the time.
fn selection_timeout(operation_timeout: Duration) -> Duration {
    let share = (operation_timeout / 4).clamp(USUAL_SELECTION, LONGEST_SELECTION);
    // The driver's error says what is wrong with each server, so it should come before the operation timeout.
    share.min(before_timeout(operation_timeout))
}

pub(crate) fn millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}
