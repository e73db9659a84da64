//! Conformance suite fixtures for MariaDB and MySQL.

use std::any::Any;
use std::time::{Duration, Instant};

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::{NameRule, Primitive};
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::mysql_async::{Conn, OptsBuilder};
use pilotman_mysql::{MySql, MySqlBackend};
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, PASSWORD};
use pilotman_testkit::servers::{is_available, shared};
use tokio::runtime::Runtime;

/// A user like the test kit's, who may also list locks.
const USER: &str = "lister";

/// The maximum number of cases that can run at the same time.
const MAX_CONCURRENT_CASES: u32 = 64;

/// The namespace of a case: `<port>/<database>`. Locks belong to the whole server; the database only marks the sessions
/// of a case.
struct Namespace<'a> {
    port: u16,
    database: &'a str,
}

impl<'a> Namespace<'a> {
    fn parse(namespace: &'a str) -> Self {
        // A namespace without a port is a placeholder, used only to read the capabilities, so any port will do.
        let (port, database) = namespace.split_once('/').unwrap_or(("", "none"));
        Self { port: port.parse().unwrap_or(1), database }
    }

    fn connect(&self, rule: NameRule) -> MySqlBackend {
        let mysql = MySql::host(format!("127.0.0.1:{}", self.port)).expect("the host is invalid");
        let mysql = mysql.user(USER).password(PASSWORD).database(self.database);
        let mysql = mysql.names(rule).prefix(format!("{}.", self.database));
        MySqlBackend::new(mysql).expect("the options are invalid")
    }
}

/// An admin session.
struct Admin {
    runtime: Runtime,
    conn: Conn,
}

impl Admin {
    fn new(port: u16) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
        let options = options.user(Some(ADMIN)).pass(Some(ADMIN_PASSWORD));
        let conn = runtime.block_on(Conn::new(options)).expect("can't connect to the server");
        Self { runtime, conn }
    }

    fn value(&mut self, sql: &str) -> Option<String> {
        let found: Option<Option<String>> =
            self.runtime.block_on(self.conn.query_first(sql)).unwrap_or_else(|error| panic!("{sql}: {error}"));
        found.flatten()
    }
}

/// Returns a database for one case. It is reserved until the returned session ends.
fn reserve_database(port: u16) -> (String, Admin) {
    let mut admin = Admin::new(port);
    for run in 0..MAX_CONCURRENT_CASES {
        if admin.value(&format!("SELECT GET_LOCK('run {run}',0)")).as_deref() == Some("1") {
            let name = format!("run_{run}");
            admin.value(&format!("CREATE DATABASE IF NOT EXISTS {name}"));
            admin.value(&format!("CREATE USER IF NOT EXISTS '{USER}'@'%' IDENTIFIED BY '{PASSWORD}'"));
            admin.value(&format!("GRANT ALL PRIVILEGES ON {name}.* TO '{USER}'@'%'"));
            admin.value(&format!("GRANT SELECT ON performance_schema.* TO '{USER}'@'%'"));
            return (name, admin);
        }
    }
    panic!("more than {MAX_CONCURRENT_CASES} cases run at the same time");
}

/// Returns the suite for a server of the test kit, or `None` if that server's tests are skipped.
pub(crate) fn server(name: &'static str, server: &'static str, rule: NameRule) -> Option<UnderTest> {
    if !is_available(server) {
        return None;
    }
    let under_test = UnderTest::new(name, move |namespace| Namespace::parse(namespace).connect(rule))
        .each_case(move || {
            let port = shared(server).expect(server).ports()[0];
            let (database, admin) = reserve_database(port);
            (format!("{port}/{database}"), Box::new(admin) as Box<dyn Any>)
        })
        .names(2000)
        .lose(kill_holder)
        .leak_check(assert_no_locks)
        .clean_up(assert_no_locks);
    Some(under_test)
}

/// Ends the holder's session, as an administrator would.
fn kill_holder(hold: &LoseHold<'_>) -> bool {
    if hold.primitive != Primitive::Mutex {
        return false;
    }
    let mut admin = Admin::new(Namespace::parse(hold.place).port);
    let hex: String = hold.physical.bytes().map(|byte| format!("{byte:02x}")).collect();
    let Some(id) = admin.value(&format!("SELECT IS_USED_LOCK(_utf8mb4 0x{hex})")) else { return false };
    admin.value(&format!("KILL CONNECTION {id}"));
    true
}

/// Checks that no session of the case holds or awaits a lock.
fn assert_no_locks(namespace: &str) {
    let namespace = Namespace::parse(namespace);
    let mut admin = Admin::new(namespace.port);
    let start = Instant::now();
    let sql = format!(
        "SELECT GROUP_CONCAT(CONCAT(l.LOCK_STATUS,' ',l.OBJECT_NAME) SEPARATOR '; ') \
         FROM performance_schema.metadata_locks l JOIN performance_schema.threads t ON t.THREAD_ID=l.OWNER_THREAD_ID \
         WHERE l.OBJECT_TYPE='USER LEVEL LOCK' AND l.OBJECT_NAME NOT LIKE 'pilotman.mark.%' \
         AND t.PROCESSLIST_DB='{}'",
        namespace.database
    );
    while let Some(left) = admin.value(&sql) {
        assert!(start.elapsed() < Duration::from_secs(20), "locks are left: {left}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
