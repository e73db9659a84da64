//! Runs two replicas of the service in `docs/idempotency.md`.

use std::process::Command;

use pilotman_testkit::Process;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::wait::eventually;

use crate::service::{address_of, response, send};

/// Each commit of a payment waits until the table `gate` has a row.
const STALL_COMMITS: &str = "
    CREATE TABLE gate ();
    CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN WHILE NOT EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.01); END LOOP; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER stall AFTER INSERT ON keyed_payments INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION stall();
    GRANT SELECT ON gate TO PUBLIC";

#[test]
fn repeat_after_a_disconnect_during_a_slow_commit_pays_once() {
    let (database, temp_dir) = (Postgres::start(&[]).unwrap(), tempfile::tempdir().unwrap());
    let sql = |sql: &str| database.sql(sql).unwrap();
    let mut replicas = ["a", "b"].map(|name| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_payments"));
        command.env("DATABASE_URL", database.url()).env("PILOTMAN_BACKEND", database.url());
        command.env("LISTEN", "127.0.0.1:0");
        Process::spawn(name, command, &temp_dir.path().join(name)).unwrap()
    });
    let [a, b] = replicas.each_mut().map(address_of);
    let pay = |address, key: &str, body| send(address, &format!("PUT /payments/{key}"), body).unwrap();
    let waits_for = |event| sql(&format!("SELECT 1 FROM pg_stat_activity WHERE wait_event = '{event}'")).contains('1');
    sql(STALL_COMMITS);

    let first = pay(a, "k", "20 EUR");
    eventually("the first commit", || waits_for("PgSleep"));
    drop(first);
    let repeat = pay(b, "k", "20 EUR");
    eventually("the repeat has the lock, and waits for that commit", || waits_for("transactionid"));
    sql("INSERT INTO gate DEFAULT VALUES");

    assert_eq!(response(repeat).unwrap(), (200, "payment 1\n".to_owned()));
    assert_eq!(response(pay(a, "k", "30 EUR")).unwrap().0, 422);
    assert_eq!(response(pay(a, "%00", "20 EUR")).unwrap().0, 400);
    assert_eq!(response(pay(a, "other", "20 EUR")).unwrap(), (201, "payment 2\n".to_owned()));
    assert_eq!(sql("SELECT count(*) FROM keyed_payments").trim(), "2");
}
