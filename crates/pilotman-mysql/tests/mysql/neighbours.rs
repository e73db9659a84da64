//! Session locks beside the lock table, and databases that share a server.

use std::future::pending;
use std::time::Duration;

use pilotman_core::{ErrorKind, Primitive};
use pilotman_mysql::{MySql, Scope};
use pilotman_testkit::servers::mysql::LOCKER;

use crate::common::*;

/// Creates a database. Returns its name, and the options of its application.
async fn new_database(port: u16) -> (String, MySql) {
    let name = unique("neighbour").replace('-', "_");
    let mut admin = SqlSession::admin(port).await;
    admin.value(&format!("DROP DATABASE IF EXISTS {name}; CREATE DATABASE {name}")).await;
    admin.value(&format!("GRANT ALL ON {name}.* TO '{LOCKER}'@'%'")).await;
    (name.clone(), options(port).database(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn first_grant_is_refused_beside_a_holder_on_the_table() {
    for port in server_ports() {
        let (_, options) = new_database(port).await;
        let name = unique("x");
        let _on_table = locks_in_scope(options.clone().scope(Scope::Lease)).mutex(&name).acquire().await.unwrap();
        let error = locks_with(options.clone()).mutex(&name).acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, "scope=session");
        assert!(locks_with(options.scope(Scope::Session)).mutex(&name).try_acquire().await.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn table_that_is_locked_hidden_or_outdated_refuses_nothing() {
    for port in server_ports() {
        let (database, options) = new_database(port).await;
        let name = unique("x");
        let table = locks_in_scope(options.clone().scope(Scope::Lease).lock_table("live").unwrap());
        let _on_table = table.mutex(&name).acquire().await.unwrap();
        let mut admin = SqlSession::admin(port).await;
        // Nobody renews the copy.
        admin.value(&format!("CREATE TABLE {database}.pilotman_lock AS SELECT * FROM {database}.live")).await;
        let assert_granted = async |options: MySql| {
            let locks = locks_with(options);
            locks.mutex(&name).try_acquire().await.unwrap().unwrap().finish().await.unwrap();
            locks.diagnose().await.unwrap();
        };

        let guest = unique("guest");
        admin.value(&format!("CREATE USER IF NOT EXISTS '{guest}'@'%' IDENTIFIED BY 'guest'")).await;
        admin.value(&format!("GRANT INSERT ON {database}.* TO '{guest}'@'%'")).await;
        assert_granted(options.clone().user(guest).password("guest")).await;
        admin.value(&format!("LOCK TABLES {database}.pilotman_lock WRITE")).await;
        assert_granted(options.clone()).await;
        admin.value(&format!("UPDATE {database}.pilotman_lock SET written=written-3600000000")).await;
        admin.value("UNLOCK TABLES").await;
        assert_granted(options).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_of_another_database_fails_skips_elections_and_force_releases() {
    for port in server_ports() {
        let staging = locks_with(new_database(port).await.1);
        let production = locks_with(new_database(port).await.1);
        let name = unique("x");
        let guard = staging.mutex(&name).acquire().await.unwrap();
        let assert_refused = |error| assert_error(&error, ErrorKind::Misconfigured, "prefix=");

        assert_refused(production.mutex(&name).job().skip_if_held().run(async |_| ()).await.unwrap_err());
        let election = production.election(&name);
        assert_refused(election.try_campaign_for("a", Duration::ZERO).await.unwrap_err());
        assert_refused(with_timeout("the refusal", election.campaign("a")).await.unwrap_err());
        assert_refused(with_timeout("the refusal", election.candidate("a", pending()).next_term()).await.unwrap_err());
        let holders = production.inspect(&name, Primitive::Mutex).await.unwrap().holders;
        assert_refused(production.force_release_of(&name, Primitive::Mutex, &holders).await.unwrap_err());
        let blocking = pilotman_core::blocking::Locks::from(production.clone());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                assert_refused(blocking.force_release(&name, Primitive::Mutex).unwrap_err());
                assert_refused(blocking.election(&name).campaign("a").unwrap_err());
                assert_refused(blocking.mutex(&name).job().skip_if_held().run(|_, _| ()).unwrap_err());
            });
        });
        guard.finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_wait_goes_on_behind_another_database() {
    for port in server_ports() {
        let staging = locks_with(new_database(port).await.1);
        let production = locks_with(new_database(port).await.1);
        let name = unique("x");
        let guard = staging.mutex(&name).acquire().await.unwrap();
        let mutex = production.mutex(&name);
        assert!(mutex.try_acquire().await.unwrap().is_none());
        let waiter = tokio::spawn(async move { mutex.acquire().await });
        let mut admin = SqlSession::admin(port).await;
        until("it waits", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
        guard.finish().await.unwrap();
        waiter.await.unwrap().unwrap().finish().await.unwrap();
    }
}

/// Other programs and earlier releases don't mark their sessions.
#[tokio::test(flavor = "multi_thread")]
async fn holder_without_a_mark_is_skipped_and_released_by_force() {
    for port in server_ports() {
        let locks = locks_with(new_database(port).await.1);
        let name = unique("x");
        let mut other = SqlSession::user(port).await;
        other.value(&format!("DO GET_LOCK('{name}',0)")).await;
        assert!(locks.mutex(&name).job().skip_if_held().run(async |_| ()).await.unwrap().is_skipped());
        assert_eq!(locks.force_release(&name, Primitive::Mutex).await.unwrap().len(), 1);
    }
}
