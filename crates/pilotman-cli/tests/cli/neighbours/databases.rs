//! Staging and production on one MySQL server, whose databases share its lock names.

use super::*;

const WAY_OUT: &str = "prefix=";

fn staging_and_production() -> (String, String, String) {
    (new_mariadb_database(), new_mariadb_database(), unique())
}

#[test]
fn holder_of_another_database_fails_skips_elections_and_force_releases() {
    let (staging, production, name) = staging_and_production();
    expect(&production, &format!("run --tick 0 {name} -- true"), 0, &[]);
    let _leader = hold(&staging, &format!("elect {name}"));
    for call in ["run -q --skip-if-held", "run -n --at-least 1h", "run -n --tick 1", "elect", "elect --restart"] {
        expect(&production, &format!("{call} {name} -- true"), REFUSED, &["another database", WAY_OUT]);
    }
    expect_cron_to_log(&production, &name, WAY_OUT);
    expect(&production, &format!("release --force --yes {name}"), REFUSED, &["another database", WAY_OUT]);
    expect(&production, &format!("status {name}"), 0, &["another database"]);
    expect(&production, "doctor", REFUSED, &[&name, WAY_OUT]);
    expect(&staging, &format!("run -n {name} -- true"), HELD, &[]);
}

#[test]
fn prefix_separates_databases_and_the_waiver_shares_their_names() {
    let (staging, production, name) = staging_and_production();
    let holder = hold(&staging, &format!("run {name}"));
    let prefixed = with_option(&production, "prefix=production:");
    expect(&prefixed, &format!("run --skip-if-held {name} -- echo ran"), 0, &["ran"]);
    expect(&prefixed, &format!("elect {name} -- echo led"), 0, &["led"]);

    let waived = with_option(&production, "allow=other-database");
    assert_eq!(out(&expect(&waived, &format!("run --skip-if-held {name} -- echo ran"), 0, &[])), "");
    expect_standby(&waived, &name);
    expect(&waived, &format!("release --force --yes {name}"), 0, &["took"]);
    assert_eq!(holder.finish().0.code(), Some(76));
}

#[test]
fn plain_calls_and_clients_of_the_same_records_are_not_refused() {
    let (staging, production, name) = staging_and_production();
    let _holder = hold(&staging, &format!("run {name}"));
    expect(&production, &format!("run -n {name} -- true"), HELD, &[]);
    expect(&production, &format!("run -w 3s {name} -- true"), HELD, &[]);
    expect(&production, "doctor", 0, &[]);

    let (server, database) = staging.rsplit_once('/').unwrap();
    let tables = format!("record-table={database}.pilotman_record&token-table={database}.pilotman_fencing_token");
    for url in [&staging, server, &with_option(&production, &tables)] {
        assert_eq!(out(&expect(url, &format!("run --skip-if-held {name} -- echo ran"), 0, &[])), "");
    }
    expect_standby(&staging, &name);
    expect(&staging, &format!("release --force --yes {name}"), 0, &["took"]);
}
