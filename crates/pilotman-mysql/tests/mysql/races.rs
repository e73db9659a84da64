//! Tests a rival that acts between the requests of one call.

use std::sync::Arc;

use pilotman_core::backend::Backend;
use pilotman_mysql::{Scope, SessionOptions};
use pilotman_session_suite::races;

use crate::common::{mariadb, options};

fn with_sessions(port: u16, table: &str, sessions: SessionOptions) -> Arc<dyn Backend> {
    options(port).record_table(table).unwrap().sessions(sessions).into_backend().unwrap()
}

fn with_leases(port: u16, table: &str, sessions: SessionOptions) -> Arc<dyn Backend> {
    options(port).scope(Scope::Lease).lock_table(table).unwrap().sessions(sessions).into_backend().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_record_wins_during_a_write() {
    races::newer_record_wins_during_the_first_write(mariadb(), &with_sessions).await;
    races::newer_record_wins_during_an_update(mariadb(), &with_sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_holder_that_arrives_meanwhile() {
    races::prune_spares_a_holder_that_arrives_meanwhile(mariadb(), &with_sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_record_wins_during_a_write_in_the_lock_table() {
    races::newer_record_wins_during_the_first_write(mariadb(), &with_leases).await;
    races::newer_record_wins_during_an_update(mariadb(), &with_leases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_holder_that_arrives_meanwhile_in_the_lock_table() {
    races::prune_spares_a_holder_that_arrives_meanwhile(mariadb(), &with_leases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_lock_gets_one_holder_in_the_lock_table() {
    races::new_lock_gets_one_holder(mariadb(), &with_leases).await;
}
