//! Tests that PostgreSQL and PgBouncer start in all modes, and can be restored after injected faults.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::postgres::{Encryption, PgBouncer, Pooling, Postgres};
use pilotman_testkit::servers::{is_available, shared};
use pilotman_testkit::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a `psql` command that connects as an application does.
fn client(url: &str) -> Command {
    let direct = Path::new("/usr/lib/postgresql/15/bin/psql");
    let mut command = Command::new(if direct.exists() { direct } else { Path::new("psql") });
    command.args(["-X", "-A", "-t", "-q", url]).env("PGCONNECT_TIMEOUT", "20");
    command
}

fn query(url: &str, text: &str) -> Result<String, String> {
    stdout_or_stderr(client(url).args(["-c", text]).output().unwrap())
}

fn stdout_or_stderr(output: Output) -> Result<String, String> {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap().trim().to_owned();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// A client that keeps its connection, and runs one statement at a time.
struct Session(Child);

impl Session {
    fn open(url: &str) -> Self {
        Self(client(url).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Returns the single value that the query yields. If there is none, hangs until the test times out.
    fn query(&mut self, text: &str) -> String {
        writeln!(self.0.stdin.as_mut().unwrap(), "{text};").unwrap();
        let (mut line, mut byte) = (Vec::new(), [0]);
        while self.0.stdout.as_mut().unwrap().read(&mut byte).unwrap() == 1 && byte != *b"\n" {
            line.push(byte[0]);
        }
        String::from_utf8(line).unwrap()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the one-letter kernel states of a server and its child processes. The server forks a child for each
/// connection.
fn process_states(server: &mut Postgres) -> Vec<char> {
    let pid = server.process().id().to_string();
    let entries = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path().join("stat"));
    let states = entries.filter_map(|stat: PathBuf| {
        let text = fs::read_to_string(stat).ok()?;
        let is_server = text.starts_with(&format!("{pid} "));
        // After the program's name come the state and the parent's pid.
        let rest: Vec<String> = text.rsplit_once(')')?.1.split_whitespace().map(str::to_owned).collect();
        (is_server || rest[1] == pid).then(|| rest[0].chars().next())?
    });
    states.collect()
}

#[test]
fn shared_servers_answer_at_their_urls() {
    for (name, version) in [("postgres", ""), ("postgres-newest", "18")] {
        if !is_available(name) {
            continue;
        }
        let server = shared(name).unwrap();
        assert_eq!(server.url(), format!("postgres://locker:pw-locker@127.0.0.1:{}/postgres", server.ports()[0]));
        let answer = query(server.url(), "SELECT current_user, current_setting('server_version')").unwrap();
        assert!(answer.starts_with(&format!("locker|{version}")), "{name}: {answer}");
        let refusal = query(&server.url().replace("pw-locker", "wrong"), "SELECT 1").unwrap_err();
        assert!(refusal.contains("password authentication failed"), "{refusal}");
    }
}

#[test]
fn transaction_pooling_breaks_exclusion() {
    let server = shared("pgbouncer").unwrap();
    let [pooled, direct] = server.urls() else { panic!("{server:?}") };
    let key = std::process::id();
    let attempt = format!("SELECT pg_try_advisory_lock({key})");
    {
        let (mut first, mut second) = (Session::open(direct), Session::open(direct));
        assert_eq!(
            (&first.query(&attempt)[..], &second.query(&attempt)[..]),
            ("t", "f"),
            "without the pooler, the lock must be exclusive"
        );
        assert_eq!(first.query(&format!("SELECT pg_advisory_unlock({key})")), "t");
    }
    let (mut first, mut second) = (Session::open(pooled), Session::open(pooled));
    assert_eq!(first.query(&attempt), "t");
    assert_eq!(second.query(&attempt), "t", "both clients use the same connection to the server");
    for _ in 0..2 {
        assert_eq!(first.query(&format!("SELECT pg_advisory_unlock({key})")), "t");
    }
}

#[test]
fn session_pooling_preserves_exclusion() {
    let server = Postgres::start(&[]).unwrap();
    let mut pool = PgBouncer::start(Pooling::Session, &server).unwrap();
    let url = pool.url();
    {
        let (mut first, mut second) = (Session::open(&url), Session::open(&url));
        let attempt = "SELECT pg_try_advisory_lock(1)";
        assert_eq!((&first.query(attempt)[..], &second.query(attempt)[..]), ("t", "f"));
        pool.freeze().unwrap();
        pool.thaw().unwrap();
        assert_eq!(first.query("SELECT 5"), "5");
    }
    pool.kill().unwrap();
    assert!(query(&url, "SELECT 1").is_err());
    pool.restart().unwrap();
    assert_eq!(query(&url, "SELECT 2").unwrap(), "2");
    assert!(fs::read_to_string(pool.log()).unwrap().contains("process up"));
}

#[test]
fn a_killed_server_keeps_its_port_and_settings_and_data() {
    let mut server = Postgres::start(&["deadlock_timeout=123ms"]).unwrap();
    let port = server.port();
    server.sql("CREATE TABLE kept AS SELECT 7 AS value").unwrap();
    assert!(server.sql("SELECT nonsense").unwrap_err().to_string().contains("nonsense"));
    let mut session = Session::open(&server.url());
    assert_eq!(session.query("SELECT 1"), "1");
    server.kill().unwrap();
    assert_eq!(session.query("SELECT 1"), "", "the connection must be closed");
    assert!(server.sql("SELECT 1").is_err());
    for _ in 0..2 {
        server.restart().unwrap();
        assert_eq!(server.port(), port);
        assert_eq!(
            query(&server.url(), "SELECT value, current_setting('deadlock_timeout') FROM kept").unwrap(),
            "7|123ms"
        );
    }
    server.terminate().unwrap();
    assert!(fs::read_to_string(server.log()).unwrap().contains("database system is shut down"));
    server.restart().unwrap();
    assert_eq!(server.sql("SELECT value FROM kept").unwrap(), "7");
}

#[test]
fn freeze_stops_the_process_of_every_connection() {
    let mut server = Postgres::start(&[]).unwrap();
    let mut session = Session::open(&server.url());
    assert_eq!(session.query("SELECT 1"), "1");
    assert!(process_states(&mut server).len() > 2);
    server.freeze().unwrap();
    assert!(process_states(&mut server).iter().all(|state| *state == 'T'), "{:?}", process_states(&mut server));
    // The kernel still accepts connections for the server.
    TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    server.freeze().unwrap();
    server.thaw().unwrap();
    eventually("all processes run again", || process_states(&mut server).iter().all(|state| *state != 'T'));
    assert_eq!(session.query("SELECT 2"), "2");

    server.freeze().unwrap();
    server.restart().unwrap();
    assert_eq!(session.query("SELECT 3"), "", "the frozen connection must be closed");
    server.freeze().unwrap();
    let (pid, directory) = (server.process().id(), server.directory().to_owned());
    drop(server);
    assert!(!Path::new(&format!("/proc/{pid}")).exists() && !directory.exists());
}

/// Returns the id of the shared memory segment that a server uses to lock its data directory.
fn shared_memory_id(directory: &Path) -> String {
    let file = fs::read_to_string(directory.join("data/postmaster.pid")).unwrap();
    file.lines().nth(6).unwrap().split_whitespace().nth(1).unwrap().to_owned()
}

#[test]
fn a_killed_server_leaves_no_shared_memory() {
    let mut server = Postgres::start(&[]).unwrap();
    let id = shared_memory_id(server.directory());
    let segment_exists = || {
        let text = fs::read_to_string("/proc/sysvipc/shm").unwrap();
        text.lines().any(|line| line.split_whitespace().nth(1) == Some(&id[..]))
    };
    assert!(segment_exists());
    server.kill().unwrap();
    assert!(!segment_exists());
}

#[test]
fn tls_is_required_offered_or_refused() {
    let servers = [Encryption::Off, Encryption::Optional, Encryption::Required, Encryption::Refused]
        .map(|encryption| (encryption, Postgres::start_with(encryption, &[]).unwrap()));
    for (encryption, server) in &servers {
        let ca = server.certificates().map(|certificates: Certificates| certificates.ca);
        assert_eq!(ca.is_some(), *encryption != Encryption::Off);
        let plain = query(&format!("{}?sslmode=disable", server.url()), "SELECT 1");
        let accepts_plaintext = !matches!(encryption, Encryption::Required);
        assert_eq!(plain.is_ok(), accepts_plaintext, "{encryption:?}: {plain:?}");
        let ca = ca.unwrap_or_else(|| "/nowhere".into());
        let url = format!("{}?sslmode=verify-full&sslrootcert={}", server.url_by_name(), ca.display());
        let encrypted = query(&url, "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()");
        if matches!(encryption, Encryption::Optional | Encryption::Required) {
            assert_eq!(encrypted.unwrap(), "t", "{encryption:?}");
        } else {
            encrypted.unwrap_err();
        }
        assert_eq!(server.sql("SELECT 1").unwrap(), "1", "admin connections must work without TLS");
    }
    let [_, (_, offered), (_, required), _] = &servers;
    let other_ca = offered.certificates().unwrap().ca;
    let url = format!("{}?sslmode=verify-full&sslrootcert={}", required.url_by_name(), other_ca.display());
    let refusal = query(&url, "SELECT 1").unwrap_err();
    assert!(refusal.contains("SSL error"), "{refusal}");
}

#[test]
fn a_standby_is_a_read_only_copy() {
    let mut primary = Postgres::start_with(Encryption::Optional, &[]).unwrap();
    primary.sql("CREATE TABLE copied AS SELECT 1 AS value").unwrap();
    let mut standby = primary.standby(&["max_standby_streaming_delay=1s"]).unwrap();
    assert_eq!(standby.sql("SELECT pg_is_in_recovery()").unwrap(), "t");
    assert_eq!(primary.sql("SELECT pg_is_in_recovery()").unwrap(), "f");
    primary.sql("INSERT INTO copied VALUES (2)").unwrap();
    eventually("the standby has caught up", || standby.sql("SELECT count(*) FROM copied").unwrap() == "2");
    let refusal = query(&standby.url(), "INSERT INTO copied VALUES (3)").unwrap_err();
    assert!(refusal.contains("read-only transaction"), "{refusal}");
    let url = format!(
        "{}?sslmode=verify-full&sslrootcert={}",
        standby.url_by_name(),
        standby.certificates().unwrap().ca.display()
    );
    assert_eq!(query(&url, "SELECT 1").unwrap(), "1");
    primary.kill().unwrap();
    standby.restart().unwrap();
    assert_eq!(standby.sql("SELECT count(*) FROM copied").unwrap(), "2");
    standby.sql("SELECT pg_promote()").unwrap();
    assert_eq!(query(&standby.url(), "INSERT INTO copied VALUES (3) RETURNING value").unwrap(), "3");
}

#[test]
fn frozen_connections_are_killed_with_the_test_process() {
    const CHILD: &str = "PILOTMAN_TESTKIT_CHILD_PIDS";
    // The test runs itself again in a child process, which can be killed.
    if let Some(file) = std::env::var_os(CHILD) {
        let mut server = Postgres::start(&[]).unwrap();
        let mut session = Session::open(&server.url());
        let connection_pid = session.query("SELECT pg_backend_pid()");
        server.freeze().unwrap();
        // The final dot tells the parent that the file is complete.
        fs::write(file, format!("{} {connection_pid} {} .", server.process().id(), server.directory().display()))
            .unwrap();
        std::thread::sleep(TIMEOUT);
        panic!("not killed in time");
    }
    let directory = tempfile::tempdir().unwrap();
    let (file, mut command) = (directory.path().join("pids"), Command::new(std::env::current_exe().unwrap()));
    command.args(["--exact", "postgres::frozen_connections_are_killed_with_the_test_process"]).env(CHILD, &file);
    let mut test = pilotman_testkit::Process::spawn("test", command, &directory.path().join("log")).unwrap();
    eventually("the child test has started its server", || {
        fs::read_to_string(&file).unwrap_or_default().ends_with('.')
    });
    let text = fs::read_to_string(&file).unwrap();
    let fields: Vec<&str> = text.split(' ').collect();
    test.kill().unwrap();
    for pid in &fields[..2] {
        eventually("the process has ended", || {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            stat.is_empty() || stat.contains(") Z ")
        });
    }
    // The child test was killed before it could clean up, so do that here.
    let shared_memory = shared_memory_id(Path::new(fields[2]));
    assert!(Command::new("ipcrm").args(["-m", &shared_memory]).status().unwrap().success());
    fs::remove_dir_all(fields[2]).unwrap();
}
