//! Tenants of one PostgreSQL database, whose URLs differ in their `search_path`.

use pilotman_testkit::servers::postgres::Postgres;

use super::*;

const WAY_OUT: &str = "prefix=";

fn with_path(server: &Postgres, path: &str) -> String {
    with_option(&server.url(), &format!("options=-c%20search_path%3D{path}"))
}

#[track_caller]
fn expect_skip(url: &str, options: &str) {
    assert_eq!(out(&expect(url, &format!("run {options} -- echo ran"), 0, &[])), "");
}

#[test]
fn run_of_another_schema_fails_a_skip() {
    let server = Postgres::start(&[]).unwrap();
    let [first, second] = ["first", "second"].map(|schema| with_path(&server, schema));
    let expect_refusal = |url, options: &str, schema| {
        expect(url, &format!("run -q {options} -- true"), REFUSED, &["search_path", schema, WAY_OUT]);
    };
    expect(&first, "run --tick v1 migrate -- echo ran", 0, &["ran"]);
    expect_refusal(&second, "--tick v1 migrate", "'first'");
    expect_refusal(&second, "--skip-if-held --at-least 1h migrate", "'first'");
    expect(&second, "doctor", 0, &["migrate", WAY_OUT]);

    // Each tick keeps its schema after a later run.
    expect(&second, "run --tick v2 migrate -- echo ran", 0, &["ran"]);
    expect_refusal(&second, "--tick v1 migrate", "'first'");
    expect_refusal(&first, "--tick v2 migrate", "'second'");
    expect_skip(&first, "--tick v1 migrate");

    let _running = hold(&first, "run --tick v1 --at-least 1h report");
    expect_refusal(&second, "--skip-if-held --at-least 1h report", "'first'");
    expect_refusal(&second, "--skip-if-held --tick v1 report", "'first'");
    expect_skip(&first, "--skip-if-held --at-least 1h report");
}

#[test]
fn prefix_separates_tenants_and_the_waiver_shares_their_jobs() {
    let server = Postgres::start(&[]).unwrap();
    let [first, second] = ["first", "second"].map(|schema| with_path(&server, schema));
    expect(&first, "run --tick v1 migrate -- true", 0, &[]);
    expect_skip(&with_option(&second, "allow=other-database"), "--tick v1 migrate");

    let prefixed = with_option(&second, "prefix=second:");
    let _holder = hold(&first, "run migrate");
    expect(&prefixed, "run -n --tick v1 migrate -- echo ran", 0, &["ran"]);
    expect_skip(&prefixed, "--tick v1 migrate");
    assert!(!out(&expect(&prefixed, "doctor", 0, &[])).contains(WAY_OUT));
}

#[test]
fn skip_stands_unless_both_urls_name_different_schemas() {
    let server = Postgres::start(&[]).unwrap();
    expect(&with_path(&server, "app"), "run --tick v1 named -- true", 0, &[]);
    for url in [server.url(), with_path(&server, "app,public"), with_path(&server, "%22app%22")] {
        expect_skip(&url, "--tick v1 named");
    }
    expect(&server.url(), "run --tick v1 unnamed -- true", 0, &[]);
    expect_skip(&with_path(&server, "app"), "--tick v1 unnamed");
    expect(&with_path(&server, "other"), "run --tick v1 own -- echo ran", 0, &["ran"]);
}
