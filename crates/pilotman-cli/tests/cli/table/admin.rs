//! Tests what an administrator does to a lock table: checks, schemas, dumps and pruning.

use std::process::{Command, Output};

use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::Postgres;
use serde_json::Value;

use crate::common::*;

pub(super) fn pilotman(url: &str, arguments: &str) -> Command {
    let mut command = pilotman_command(&Vec::from_iter(arguments.split(' ')));
    command.env("PILOTMAN_BACKEND", with_option(url, "scope=lease&operation-timeout=30s"));
    command
}

pub(super) fn run(url: &str, arguments: &str) -> Output {
    let output = pilotman(url, arguments).output().unwrap();
    assert_eq!(code(&output), 0, "{arguments}: {output:?}");
    output
}

/// Runs `test` on each database, with its URL and a function that runs SQL.
pub(super) fn on_each_database(test: impl Fn(&str, &dyn Fn(&str) -> std::io::Result<String>)) {
    let postgres = Postgres::start(&[]).unwrap();
    test(&postgres.url(), &|sql| postgres.sql(sql));
    let mariadb = MySql::start(Flavour::MariaDb, &[]).unwrap();
    test(&mariadb.url(), &|sql| mariadb.sql(&format!("USE locks;{sql}")));
}

/// Creates a role, and returns its URL.
fn role(server: &Postgres, name: &str) -> String {
    server.sql(&format!("CREATE ROLE {name} LOGIN PASSWORD 'secret'")).unwrap();
    format!("postgres://{name}:secret@{}", server.url().split_once('@').unwrap().1)
}

#[test]
fn doctor_creates_no_table_and_races_in_an_existing_one() {
    on_each_database(|url, sql| {
        let report = out(&run(url, "doctor --json"));
        assert!(sql("SELECT * FROM pilotman_lock").is_err() && report.contains("doesn't exist yet"), "{report}");
        run(url, "run job true");
        assert!(out(&run(url, "doctor --json")).contains("races"));
    });
}

#[test]
fn doctor_names_a_missing_synchronous_standby_in_real_time() {
    let server = Postgres::start(&[]).unwrap();
    run(&server.url(), "run job true");
    assert!(!out(&run(&server.url(), "doctor")).contains("standby"));

    server.sql("ALTER SYSTEM SET synchronous_standby_names='missing'").unwrap();
    server.sql("SELECT pg_reload_conf()").unwrap();
    let url = with_option(&server.url(), "scope=lease&operation-timeout=1s");
    let doctor = || pilotman_command(&["doctor"]).env("PILOTMAN_BACKEND", &url).output().unwrap();
    // Commits begin to wait a moment after the reload.
    let output = std::iter::repeat_with(doctor).take(20).find(|output| code(output) != 0).unwrap();
    let message = err(&output);
    assert_eq!(code(&output), 69, "{output:?}");
    assert!(message.contains("synchronous standby is missing") && !message.contains("timeout"), "{message}");
}

#[test]
fn doctor_reports_a_table_that_the_user_cannot_create() {
    let server = Postgres::start(&[]).unwrap();
    server.sql("REVOKE CREATE ON SCHEMA public FROM PUBLIC").unwrap();
    let mariadb = MySql::start(Flavour::MariaDb, &[]).unwrap();
    mariadb.sql("GRANT SELECT,INSERT,UPDATE,DELETE ON locks.* TO ada@'127.0.0.1' IDENTIFIED BY 'secret'").unwrap();
    let on_mariadb = format!("mysql://ada:secret@127.0.0.1:{}/locks", mariadb.port());
    for url in [on_mariadb, role(&server, "ada"), with_option(&server.url(), "lock-table=absent.locks")] {
        let output = pilotman(&url, "doctor --json").output().unwrap();
        assert!(code(&output) == 78 && out(&output).contains("CREATE TABLE"), "{output:?}");
    }
}

#[test]
fn table_name_that_differs_by_role_is_refused() {
    let server = Postgres::start(&[]).unwrap();
    let url = with_option(&role(&server, "ada"), "lock-table=locks");
    server.sql("CREATE SCHEMA AUTHORIZATION ada").unwrap();
    for command in ["run job true", "doctor --json"] {
        let output = pilotman(&url, command).output().unwrap();
        assert!(code(&output) == 78 && (out(&output) + &err(&output)).contains("lock-table=ada.locks"), "{output:?}");
    }
    assert_eq!(err(&run(&url.replace("=locks", "=ada.locks"), "run job true")), "");
    run(&url, "list");
}

#[test]
fn job_that_locks_the_table_like_a_dump_is_told_the_option() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    server.sql("GRANT ALL ON locks.* TO dump@localhost IDENTIFIED BY 'secret'").unwrap();
    let (client, mut job) = (server.client(), pilotman_command(&["run", "-q", "--lease", "9s", "backup", "--"]));
    job.env("PILOTMAN_BACKEND", with_option(&server.url(), "scope=lease"));
    job.arg(client.get_program())
        .args(client.get_args())
        .args(["--user=dump", "--password=secret", "--socket"])
        .arg(server.socket());
    let output = job.args(["-e", "LOCK TABLES locks.pilotman_lock READ LOCAL;\nsystem sleep 60"]).output().unwrap();
    assert!(code(&output) == 76 && err(&output).contains("--single-transaction"), "{output:?}");
    assert!(err(&output).contains("cluster can't commit"), "{output:?}");
}

#[test]
fn list_and_prune_read_every_page() {
    on_each_database(|url, sql| {
        run(url, "run free true");
        let mut holder = pilotman(url, "run --lease 10m zebra sh -c");
        holder.arg("echo held; exec sleep 600");
        let _holder = Running::start(holder, "held");
        let numbers = if url.starts_with("postgres") { "generate_series(1,2500) seq" } else { "seq_1_to_2500" };
        let copies =
            format!("SELECT CONCAT(id,seq),version,written,body FROM pilotman_lock,{numbers} WHERE id='mutex:free'");
        sql(&format!("INSERT INTO pilotman_lock {copies}")).unwrap();
        let json = |arguments| {
            let text = out(&run(url, arguments));
            let value: Value = serde_json::from_str(&text).unwrap();
            assert!(text == format!("{value:#}\n"), "{arguments} has another layout");
            value
        };
        assert_eq!(json("list --json").as_array().unwrap().len(), 2502);
        assert_eq!(json("list --json --held")[0]["name"], "zebra");
        for expected in [2501, 0] {
            assert_eq!(json("prune --json --yes --older-than 0s")["leftovers"].as_array().unwrap().len(), expected);
        }
        assert_eq!(sql("SELECT id FROM pilotman_lock").unwrap().trim(), "mutex:zebra");
    });
}

#[test]
fn prune_spares_a_row_that_changes_after_the_listing() {
    let server = Postgres::start(&[]).unwrap();
    run(&server.url(), "run --all changed,unchanged -- true");
    // The transaction commits as soon as the delete waits for it.
    let change = "SET statement_timeout='30s';UPDATE pilotman_lock SET version=md5(version) WHERE id='mutex:changed';\
        DO $$BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP PERFORM pg_sleep(0.05);END LOOP;END$$";
    std::thread::scope(|scope| {
        scope.spawn(|| server.sql(change).unwrap());
        until("the update", || server.sql("SELECT wait_event FROM pg_stat_activity").unwrap().contains("PgSleep"));
        let report = out(&run(&server.url(), "prune --yes --older-than 0s"));
        assert!(report.ends_with("  mutex:unchanged\nremoved 1 leftover\n"), "{report}");
    });
    assert_eq!(server.sql("SELECT id FROM pilotman_lock").unwrap().trim(), "mutex:changed");
}
