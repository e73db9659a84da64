//! Tests a rival that acts between the requests of one call.

use std::sync::Arc;

use pilotman_core::backend::Backend;
use pilotman_oracle::{OracleBackend, SessionOptions};
use pilotman_session_suite::races;

use crate::common::{Database, options_for};

fn connect(port: u16, table: &str, sessions: SessionOptions) -> Arc<dyn Backend> {
    let oracle = options_for(format!("127.0.0.1:{port}/STANDIN")).record_table(table.to_uppercase()).unwrap();
    Arc::new(OracleBackend::new(oracle.sessions(sessions)).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_record_wins_during_a_write() {
    let database = Database::start();
    races::newer_record_wins_during_the_first_write(database.address().port(), &connect).await;
    races::newer_record_wins_during_an_update(database.address().port(), &connect).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_holder_that_arrives_meanwhile() {
    let database = Database::start();
    races::prune_spares_a_holder_that_arrives_meanwhile(database.address().port(), &connect).await;
}
