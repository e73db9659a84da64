//! Tests a rival that acts between the requests of one call.

use std::sync::Arc;

use pilotman_core::backend::Backend;
use pilotman_postgres::{Scope, SessionOptions};
use pilotman_session_suite::races;

use crate::common::{Server, options_for_port};

fn with_sessions(port: u16, table: &str, sessions: SessionOptions) -> Arc<dyn Backend> {
    options_for_port(port).record_table(table).unwrap().sessions(sessions).into_backend().unwrap()
}

fn with_leases(port: u16, table: &str, sessions: SessionOptions) -> Arc<dyn Backend> {
    options_for_port(port).scope(Scope::Lease).lock_table(table).unwrap().sessions(sessions).into_backend().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_record_wins_during_a_write() {
    let server = Server::get();
    races::newer_record_wins_during_the_first_write(server.port(), &with_sessions).await;
    races::newer_record_wins_during_an_update(server.port(), &with_sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_holder_that_arrives_meanwhile() {
    let server = Server::get();
    races::prune_spares_a_holder_that_arrives_meanwhile(server.port(), &with_sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_record_wins_during_a_write_in_the_lock_table() {
    let server = Server::get();
    races::newer_record_wins_during_the_first_write(server.port(), &with_leases).await;
    races::newer_record_wins_during_an_update(server.port(), &with_leases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_a_holder_that_arrives_meanwhile_in_the_lock_table() {
    let server = Server::get();
    races::prune_spares_a_holder_that_arrives_meanwhile(server.port(), &with_leases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_lock_gets_one_holder_in_the_lock_table() {
    let server = Server::get();
    races::new_lock_gets_one_holder(server.port(), &with_leases).await;
}
