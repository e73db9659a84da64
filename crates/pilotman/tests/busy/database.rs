//! A database server of one test, as its administrator sees it: its log, its logins and its accounts.

use std::cell::Cell;

use pilotman::Locks;
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::Postgres;

pub(crate) struct Database {
    server: Server,
    /// How often the test itself has logged in to MySQL.
    own_logins: Cell<usize>,
}

enum Server {
    Postgres(Postgres),
    MySql(MySql),
}

/// What a server has seen.
#[derive(Debug)]
pub(crate) struct Activity {
    /// The successful and the refused ones.
    pub(crate) logins: usize,
    pub(crate) refused_logins: usize,
    /// The errors and warnings in its log.
    pub(crate) complaints: Vec<String>,
}

impl Database {
    /// Starts the server with this name in the test kit. Returns `None` if the test is skipped.
    pub(crate) fn start(name: &str) -> Option<Self> {
        let server = match name {
            _ if is_skipped(name) => return None,
            "postgres" => Server::Postgres(Postgres::start(&["log_connections=on"]).unwrap()),
            "mariadb" => Server::MySql(MySql::start(Flavour::MariaDb, &[]).unwrap()),
            "mysql" => Server::MySql(MySql::start(Flavour::MySql, &[]).unwrap()),
            _ => panic!("{name} is no database"),
        };
        Some(Self { server, own_logins: Cell::new(0) })
    }

    pub(crate) fn port(&self) -> u16 {
        match &self.server {
            Server::Postgres(server) => server.port(),
            Server::MySql(server) => server.port(),
        }
    }

    pub(crate) fn url(&self) -> String {
        match &self.server {
            Server::Postgres(server) => server.url(),
            Server::MySql(server) => server.url(),
        }
    }

    pub(crate) fn open(&self) -> Locks {
        Locks::open(&self.url()).unwrap()
    }

    /// Creates the account `replica`, and returns its URL.
    pub(crate) fn create_account(&self, connections: usize) -> String {
        self.sql(
            &format!("create role replica login password 'old' connection limit {connections} in role locker"),
            &format!(
                "CREATE USER replica IDENTIFIED BY 'old' WITH MAX_USER_CONNECTIONS {connections};\
                 GRANT ALL ON locks.* TO replica"
            ),
        );
        self.url().replace("locker:pw-locker", "replica:old")
    }

    pub(crate) fn change_password(&self) {
        self.sql("alter role replica password 'new'", "ALTER USER replica IDENTIFIED BY 'new'");
    }

    /// Returns how many sessions wait for a lock.
    pub(crate) fn waiting_sessions(&self) -> usize {
        let count = self.sql(
            "select count(*) from pg_stat_activity where state='active' and query like 'do $%'",
            "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE='User lock'",
        );
        count.trim().parse().unwrap()
    }

    /// Returns the output of `work`, and what the server has seen meanwhile.
    pub(crate) async fn observe<T>(&self, work: impl Future<Output = T>) -> (T, Activity) {
        let before = self.activity();
        let output = work.await;
        let mut after = self.activity();
        let complaints = after.complaints.split_off(before.complaints.len());
        let refused_logins = after.refused_logins - before.refused_logins;
        (output, Activity { logins: after.logins - before.logins, refused_logins, complaints })
    }

    fn activity(&self) -> Activity {
        let lines = |log, marks: &[&str]| -> Vec<String> {
            let text = std::fs::read_to_string(log).unwrap();
            text.lines().filter(|line| marks.iter().any(|mark| line.contains(mark))).map(str::to_owned).collect()
        };
        match &self.server {
            Server::Postgres(server) => Activity {
                logins: lines(server.log(), &["connection authorized", "authentication failed"]).len(),
                refused_logins: lines(server.log(), &["too many connections", "authentication failed"]).len(),
                complaints: lines(server.log(), &["ERROR:", "FATAL:", "WARNING:"]),
            },
            Server::MySql(server) => {
                let counter = |name: &str| -> usize {
                    let row = self.sql("", &format!("SHOW GLOBAL STATUS LIKE '{name}'"));
                    row.split_whitespace().last().unwrap().parse().unwrap()
                };
                let refused_logins = counter("Aborted_connects");
                let connections = counter("Connections");
                let complaints = lines(server.log(), &["[ERROR]", "[Warning]"]);
                Activity { logins: connections - self.own_logins.get(), refused_logins, complaints }
            }
        }
    }

    fn sql(&self, on_postgres: &str, on_mysql: &str) -> String {
        match &self.server {
            Server::Postgres(server) => server.sql(on_postgres).unwrap(),
            Server::MySql(server) => {
                self.own_logins.set(self.own_logins.get() + 1);
                server.sql(on_mysql).unwrap()
            }
        }
    }
}

impl Activity {
    /// Allows one entry in a hundred turns, for a cancel request that lands between two slices of a wait.
    #[track_caller]
    pub(crate) fn assert_quiet(&self, turns: usize) {
        println!("{turns} turns: {self:#?}");
        let are_cancels = self.complaints.iter().all(|line| line.contains("canceling statement due to user request"));
        assert!(are_cancels && self.complaints.len() <= turns.div_ceil(100), "the server's log has complaints");
    }
}
