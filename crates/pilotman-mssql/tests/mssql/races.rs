//! Tests a rival that acts between the requests of one call.

use std::sync::Arc;

use pilotman_core::backend::Backend;
use pilotman_mssql::{MsSql, MsSqlBackend, SessionOptions, TlsMode};
use pilotman_session_suite::races;
use pilotman_testkit_mssql::StandIn;

use crate::common::server;

fn connect_to(server: &StandIn) -> impl Fn(u16, &str, SessionOptions) -> Arc<dyn Backend> {
    move |port, table, sessions| {
        let (user, password) = server.credentials();
        let mssql = MsSql::host(format!("127.0.0.1:{port}")).unwrap().login(user, password).tls(TlsMode::Disable);
        let mssql = mssql.database(server.database()).record_table(table).unwrap().sessions(sessions);
        Arc::new(MsSqlBackend::new(mssql).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_record_wins_during_a_write() {
    let server = server();
    races::newer_record_wins_during_the_first_write(server.address().port(), &connect_to(&server)).await;
    races::newer_record_wins_during_an_update(server.address().port(), &connect_to(&server)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_holder_that_arrives_meanwhile() {
    let server = server();
    races::prune_spares_a_holder_that_arrives_meanwhile(server.address().port(), &connect_to(&server)).await;
}
