//! Tests servers whose `init_connect` leaves each new connection inside a transaction.

use pilotman_core::{JobOutcome, Locks};
use pilotman_mysql::Scope;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};

use crate::common::{SqlSession, locks_in_scope, mysql, options, unique};

const INIT_CONNECTS: [&str; 3] =
    ["START TRANSACTION", "SET autocommit=0; START TRANSACTION", "SET completion_type=CHAIN; START TRANSACTION"];

async fn run_job(locks: &Locks, name: &str) {
    let outcome = locks.mutex(name).job().tick("1").run(async |_held| ()).await.unwrap();
    assert!(matches!(outcome, JobOutcome::Ran(())), "{outcome}");
}

/// Runs `check` for each setting, with an administrator's session and a client that hasn't connected yet.
async fn for_each_init_connect(flavour: Flavour, scope: Scope, check: impl AsyncFn(&mut SqlSession, Locks)) {
    let server = Server::start(flavour, &[]).unwrap();
    let connect = || locks_in_scope(options(server.port()).scope(scope));
    // `CREATE TABLE` would end the transaction.
    run_job(&connect(), "tables").await;
    let mut admin = SqlSession::admin(server.port()).await;
    for init_connect in INIT_CONNECTS {
        admin.value(&format!("SET GLOBAL init_connect='{init_connect}'")).await;
        check(&mut admin, connect()).await;
    }
}

async fn assert_grant_is_committed(flavour: Flavour) {
    for_each_init_connect(flavour, Scope::Lease, async |admin, locks| {
        let name = unique("grant");
        let guard = locks.mutex(&name).acquire().await.unwrap();
        assert_eq!(admin.number(&format!("SELECT COUNT(*) FROM pilotman_lock WHERE id='mutex:{name}'")).await, 1);
        guard.finish().await.unwrap();
    })
    .await;
}

async fn assert_token_and_record_are_committed(flavour: Flavour) {
    for_each_init_connect(flavour, Scope::Session, async |admin, locks| {
        let name = unique("job");
        run_job(&locks, &name).await;
        let mut counts = Vec::new();
        for table in ["pilotman_fencing_token", "pilotman_record"] {
            counts.push(admin.number(&format!("SELECT COUNT(*) FROM {table} WHERE name='{name}'")).await);
        }
        assert_eq!(counts, [1, 1]);
    })
    .await;
}

#[tokio::test]
async fn grant_of_a_lease_is_committed() {
    assert_grant_is_committed(Flavour::MariaDb).await;
}

#[tokio::test]
async fn token_and_record_of_a_session_are_committed() {
    assert_token_and_record_are_committed(Flavour::MariaDb).await;
}

#[tokio::test]
#[ignore = "long: starts its own MySQL servers"]
async fn writes_are_committed_on_mysql() {
    if mysql().is_some() {
        assert_grant_is_committed(Flavour::MySql).await;
        assert_token_and_record_are_committed(Flavour::MySql).await;
    }
}
