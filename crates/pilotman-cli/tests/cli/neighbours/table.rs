//! A URL without `scope` beside a holder on the lock table.

use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres};

use super::*;

const WAY_OUT: &str = "scope=session";

/// Calls `test` with the URL of an unused database on each server, and with that of its table.
fn on_each_server(test: impl Fn(&str, &str)) {
    let postgres = Postgres::start(&[]).unwrap();
    for plain in [postgres.url(), new_mariadb_database()] {
        test(&plain, &with_option(&plain, "scope=lease"));
    }
}

#[test]
fn plain_url_is_refused_beside_a_holder_on_the_table() {
    on_each_server(|plain, table| {
        let name = unique();
        let _holder = hold(table, &format!("run {name}"));
        for call in ["run", "run -qn", "run --tick 1", "run --skip-if-held", "elect", "elect --restart"] {
            let output = expect(plain, &format!("{call} {name} -- echo ran"), REFUSED, &["lock table", WAY_OUT]);
            assert_eq!(out(&output), "");
        }
        expect_cron_to_log(plain, &name, WAY_OUT);
        expect(plain, &format!("status {name}"), 0, &["lock table", "scope=lease"]);
        expect(plain, &format!("status --json {name}"), 0, &["\"neighbours\"", "\"held\": false"]);
        expect(plain, &format!("release --force --yes {name}"), 0, &["nobody holds", "lock table"]);
        expect(table, &format!("run -n {name} -- true"), HELD, &[]);
    });
}

#[test]
fn doctor_fails_only_if_sessions_use_a_name_that_is_held_on_the_table() {
    on_each_server(|plain, table| {
        let name = unique();
        let _holder = hold(table, &format!("run {name}"));
        expect(plain, "doctor", 0, &[&name, WAY_OUT]);
        let sessions = with_option(plain, WAY_OUT);
        expect(&sessions, &format!("run --tick 1 {name} -- true"), 0, &[]);
        expect(plain, "doctor", REFUSED, &[&name, WAY_OUT]);
        expect(&sessions, "doctor", 0, &[]);

        // The job may have moved to the table, so the check of another crontab only warns.
        let scratch = Scratch::new();
        let crontab = scratch.write("crontab", "CRON_TZ=UTC\n# pilotman: other\n@daily true\n");
        expect(plain, &format!("cron --check {}", crontab.display()), 0, &[&name, WAY_OUT]);
    });
}

#[test]
fn healthy_setups_beside_a_table_get_their_locks() {
    on_each_server(|plain, table| {
        let [held, released, of_tenant] = [(); 3].map(|()| unique());
        let _holder = hold(table, &format!("run {held}"));
        expect(table, &format!("run {released} -- true"), 0, &[]);
        let _tenant = hold(&with_option(table, "lock-table=tenant_locks"), &format!("run {of_tenant}"));

        for call in [&*released, &of_tenant, &unique(), "--physical 7"] {
            assert_eq!(err(&expect(plain, &format!("run -n {call} -- echo ran"), 0, &["ran"])), "");
        }
        expect(&with_option(plain, WAY_OUT), &format!("run -n {held} -- echo ran"), 0, &["ran"]);
        expect(plain, "doctor", 0, &[]);
    });
}

#[test]
fn pooler_is_checked_unless_its_url_names_a_scope() {
    let server = Postgres::start(&[]).unwrap();
    let _holder = hold(&with_option(&server.url(), "scope=lease"), "run x");
    let [sessions, transactions] =
        [Pooling::Session, Pooling::Transaction].map(|pooling| PgBouncer::start(pooling, &server).unwrap());
    expect(&with_option(&transactions.url(), "scope=transaction"), "run x -- true", 0, &[]);
    let pooled = with_option(&sessions.url(), "pooler=session");
    expect(&pooled, "run y -- true", 0, &[]);
    expect(&pooled, "run x -- true", REFUSED, &[WAY_OUT]);
}

/// The steps of `docs/change-backend.md`.
#[test]
fn nested_calls_lock_both_scopes() {
    on_each_server(|plain, table| {
        let name = unique();
        let sessions = with_option(plain, WAY_OUT);
        for (tick, outer, inner) in [(1, plain, table), (2, &sessions, table), (3, table, &sessions)] {
            let script = format!("PILOTMAN_BACKEND=$1 $0 run --tick $PILOTMAN_TICK {name} -- echo ran");
            let mut call = command(outer, &format!("run --tick {tick} {name} -- sh -c"));
            let output = call.args([&script, env!("CARGO_BIN_EXE_pilotman"), inner]).output().unwrap();
            assert_eq!((code(&output), &*out(&output)), (0, "ran\n"), "{inner} in {outer}: {output:?}");
        }

        // A machine that locks both keeps the others out by its session lock, which is no reason to refuse them.
        let _both = [hold(plain, &format!("run {name}")), hold(table, &format!("run {name}"))];
        expect(plain, &format!("run -n {name} -- true"), HELD, &[]);
    });
}
