//! Conformance suite fixtures for PostgreSQL and PgBouncer.

use std::any::Any;
use std::time::Duration;

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::Primitive;
use pilotman_postgres::tokio_postgres::{Client, Config, NoTls};
use pilotman_postgres::{Postgres, PostgresBackend, Scope, SessionOptions};
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD};
use pilotman_testkit::servers::{Shared, is_available, shared};
use pilotman_testkit::unique;
use tokio::runtime::Runtime;

/// The maximum number of cases that run at once. Each run has its own database.
const MAX_RUNS: i64 = 64;

/// Where a run keeps its locks: `<server or pooler port>/<database>/<server port>`.
struct Namespace<'a> {
    port: &'a str,
    database: &'a str,
    server: u16,
}

impl<'a> Namespace<'a> {
    fn parse(namespace: &'a str) -> Self {
        // Until a server has started, there is no real namespace. The suite then only reads the backend's capabilities,
        // so dummy values are enough.
        match *namespace.split('/').collect::<Vec<_>>() {
            [port, database, server] => Self { port, database, server: server.parse().unwrap_or(1) },
            _ => Self { port: "1", database: DATABASE, server: 1 },
        }
    }

    fn connect(&self, scope: Scope) -> PostgresBackend {
        PostgresBackend::new(self.options(scope)).expect("the options are invalid")
    }

    fn options(&self, scope: Scope) -> Postgres {
        let postgres = Postgres::host(format!("127.0.0.1:{}", self.port)).expect("the host is invalid");
        let mut sessions = SessionOptions::default();
        if scope == Scope::Transaction {
            // Each hold needs its own session.
            sessions.max_sessions = 300;
        }
        postgres.user(LOCKER).password(PASSWORD).database(self.database).scope(scope).sessions(sessions)
    }
}

/// An admin session.
struct Admin {
    runtime: Runtime,
    client: Client,
}

impl Admin {
    fn new(port: u16, database: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut config = Config::new();
        config.host("127.0.0.1").port(port).user(LOCKER).password(PASSWORD).dbname(database);
        let (client, connection) = runtime.block_on(config.connect(NoTls)).expect("can't reach the server");
        runtime.spawn(connection);
        Self { runtime, client }
    }

    fn value(&self, sql: &str) -> Option<String> {
        let messages =
            self.runtime.block_on(self.client.simple_query(sql)).unwrap_or_else(|error| panic!("{sql}: {error}"));
        messages.into_iter().find_map(|message| match message {
            pilotman_postgres::tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        })
    }
}

/// Returns a database that no other case uses for as long as the returned session lives.
fn reserve_database(port: u16) -> (String, Admin) {
    let admin = Admin::new(port, DATABASE);
    for run in 0..MAX_RUNS {
        if admin.value(&format!("select pg_try_advisory_lock({run})")).as_deref() == Some("t") {
            let name = format!("run_{run}");
            if admin.value(&format!("select 1 from pg_database where datname='{name}'")).is_none() {
                admin.value(&format!("create database {name}"));
            }
            return (name, admin);
        }
    }
    panic!("all {MAX_RUNS} databases are in use");
}

/// Returns the fixture for a server or pooler of the test kit, or `None` if its tests are skipped.
pub(crate) fn server(name: &'static str, server: &'static str, scope: Scope) -> Option<UnderTest> {
    if !is_available(server) {
        return None;
    }
    let under_test = UnderTest::new(name, move |namespace| Namespace::parse(namespace).connect(scope))
        .each_case(move || {
            let (client_port, server_port) = client_and_server_ports(&shared(server).expect(server));
            let (database, admin) = reserve_database(server_port);
            (format!("{client_port}/{database}/{server_port}"), Box::new(admin) as Box<dyn Any>)
        })
        .names(if scope == Scope::Transaction { 200 } else { 2000 })
        .settle(Duration::from_millis(250))
        .lose(lose)
        .leak_check(assert_no_locks)
        .clean_up(assert_no_locks);
    Some(under_test)
}

/// Returns the fixture for the lock table. Each case has a table of its own. Its place is `<namespace>#<table>`.
pub(crate) fn lock_table(name: &'static str) -> Option<UnderTest> {
    fn parse(place: &str) -> (Namespace<'_>, &str) {
        let (namespace, table) = place.split_once('#').unwrap_or((place, "unused"));
        (Namespace::parse(namespace), table)
    }
    let connect = |place: &str| {
        let (namespace, table) = parse(place);
        let postgres = namespace.options(Scope::Lease).lock_table(table);
        postgres.and_then(Postgres::into_backend).expect("the options are invalid")
    };
    let under_test = UnderTest::new_shared(name, connect)
        .each_case(|| {
            let port = shared("postgres").expect("postgres").ports()[0];
            (format!("{port}/{DATABASE}/{port}#locks_{}", unique()), Box::new(()) as Box<dyn Any>)
        })
        .names(1000)
        .clean_up(|place| {
            let (namespace, table) = parse(place);
            Admin::new(namespace.server, namespace.database).value(&format!("drop table if exists {table}"));
        });
    is_available("postgres").then_some(under_test)
}

/// Returns the port that the backend connects to, which may be a pooler's, and the server's own port.
fn client_and_server_ports(shared: &Shared) -> (u16, u16) {
    let ports = shared.ports();
    (ports[0], ports.last().copied().unwrap_or(ports[0]))
}

/// Ends the holder's session, as an administrator would.
fn lose(hold: &LoseHold<'_>) -> bool {
    let namespace = Namespace::parse(hold.place);
    let Some((high, low)) = key_halves(hold.physical).filter(|_| hold.primitive == Primitive::Mutex) else {
        return false;
    };
    let admin = Admin::new(namespace.server, namespace.database);
    let sql = format!(
        "select pg_terminate_backend(pid) from pg_locks where locktype='advisory' and granted \
         and classid::int8={high} and objid::int8={low}"
    );
    admin.value(&sql).as_deref() == Some("t")
}

fn key_halves(physical: &str) -> Option<(u32, u32)> {
    if let Some((first, second)) = physical.split_once(',') {
        let number = |text: &str| text.parse().ok().map(i32::cast_unsigned);
        return Some((number(first)?, number(second)?));
    }
    let key = physical.parse::<i64>().ok()?.cast_unsigned();
    Some(((key >> 32) as u32, key as u32))
}

/// Checks that the case's database has no locks left.
fn assert_no_locks(namespace: &str) {
    let namespace = Namespace::parse(namespace);
    let admin = Admin::new(namespace.server, namespace.database);
    let start = std::time::Instant::now();
    let sql = "select string_agg(l::text, '; ') from pg_locks l join pg_database d on d.oid=l.database \
               where locktype='advisory' and datname=current_database()";
    while let Some(left) = admin.value(sql) {
        assert!(start.elapsed().as_secs() < 20, "left behind: {left}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}
