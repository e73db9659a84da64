//! Helpers: servers, plain driver connections, and waiting for conditions.

use std::time::Duration;

use pilotman_core::{Error, ErrorKind, Locks};
use pilotman_postgres::tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};
use pilotman_postgres::{Postgres, PostgresBackend, SessionOptions};
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD, VERSION_ENV_VAR};
use pilotman_testkit::servers::{Shared, shared};
pub(crate) use pilotman_testkit::wait::{until_send as eventually, within};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The shared server, for tests that don't break it.
pub(crate) struct Server(pub(crate) Shared);

impl Server {
    pub(crate) fn get() -> Self {
        Self(shared(std::env::var(VERSION_ENV_VAR).as_deref().unwrap_or("postgres")).unwrap())
    }

    pub(crate) fn port(&self) -> u16 {
        self.0.ports()[0]
    }

    /// Returns options with this application name, which identifies the test in `pg_stat_activity`.
    pub(crate) fn options(&self, application: &str) -> Postgres {
        options_for_port(self.port()).application_name(application)
    }

    pub(crate) async fn admin(&self) -> Client {
        client(self.port()).await
    }
}

pub(crate) fn options_for_port(port: u16) -> Postgres {
    Postgres::host(format!("127.0.0.1:{port}")).unwrap().user(LOCKER).password(PASSWORD).database(DATABASE)
}

pub(crate) fn locks(postgres: Postgres) -> Locks {
    pilotman_testkit::locks!(PostgresBackend::new(postgres).unwrap())
}

pub(crate) fn session_options(set: impl FnOnce(&mut SessionOptions)) -> SessionOptions {
    let mut options = SessionOptions::default();
    set(&mut options);
    options
}

/// Returns a name that no other test or run uses.
pub(crate) fn unique(name: &str) -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{name}-{}-{}", std::process::id(), now.as_nanos())
}

/// Opens a plain driver connection, as an application would.
pub(crate) async fn client(port: u16) -> Client {
    let mut config = Config::new();
    config.host("127.0.0.1").port(port).user(LOCKER).password(PASSWORD).dbname(DATABASE);
    let (client, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Returns the first column of the first row.
pub(crate) async fn value(client: &Client, sql: &str) -> Option<String> {
    let messages = client.simple_query(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
    messages.into_iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    })
}

/// Counts the sessions of an application.
pub(crate) async fn count_sessions(admin: &Client, application: &str) -> i64 {
    let sql = format!("select count(*) from pg_stat_activity where application_name='{application}'");
    value(admin, &sql).await.unwrap().parse().unwrap()
}

/// Counts the advisory locks that an application holds or waits for.
pub(crate) async fn count_locks(admin: &Client, application: &str) -> i64 {
    let sql = format!(
        "select count(*) from pg_locks join pg_stat_activity using(pid) \
         where locktype='advisory' and application_name='{application}'"
    );
    value(admin, &sql).await.unwrap().parse().unwrap()
}

/// Ends the sessions of an application, as an administrator would.
pub(crate) async fn terminate_sessions(admin: &Client, application: &str) {
    let sql = format!("select pg_terminate_backend(pid) from pg_stat_activity where application_name='{application}'");
    value(admin, &sql).await;
}

#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, words: &[&str]) {
    let text = error.to_string();
    assert_eq!(error.kind(), kind, "{text}");
    for word in words {
        assert!(text.contains(word), "{word:?} is missing in: {text}");
    }
    assert!(!format!("{error:?} {text}").contains(PASSWORD), "the error reveals the password");
}
