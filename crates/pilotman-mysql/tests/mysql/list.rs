//! Tests the list of locks, and the servers that can't give one.

use pilotman_core::{ErrorKind, Locks, NameRule, Primitive};
use pilotman_mysql::MySql;
use pilotman_testkit::servers::mysql::{self, ADMIN, ADMIN_PASSWORD, Flavour};

use crate::common::{SqlSession, flavours, locks, locks_with, mariadb, options, server_ports, unique, until};

fn admin(options: MySql) -> Locks {
    locks_with(options.user(ADMIN).password(ADMIN_PASSWORD))
}

async fn assert_refused(locks: &Locks, advice: &str) {
    assert!(!locks.capabilities().list);
    let error = locks.list().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.advice().unwrap().contains(advice), "{error}");
}

#[tokio::test]
async fn list_shows_names_holders_and_waiters() {
    for port in server_ports() {
        let prefix = unique("list");
        let client = admin(options(port).prefix(&prefix));
        let long = "x".repeat(70);
        let mut guards = Vec::new();
        for name in ["zwölf", "Upper", &long, "train🚂"] {
            guards.push(client.mutex(name).acquire().await.unwrap());
        }
        let mutex = locks_with(options(port).prefix(&prefix)).mutex("zwölf");
        let waiter = tokio::spawn(async move { mutex.acquire().await });
        let ours = async |client: &Locks| {
            let mut listed = client.list().await.unwrap();
            listed.retain(|lock| {
                lock.physical.strip_prefix(&prefix).is_some_and(|rest| !rest.starts_with(char::is_numeric))
            });
            listed
        };
        until("it waits", async || ours(&client).await.iter().any(|lock| lock.waiters == Some(1))).await;
        let listed = ours(&client).await;
        assert_eq!(listed.len(), 4, "{listed:?}");
        for (name, shown, waiters) in [("zwölf", Some("zwölf"), 1), ("Upper", None, 0), (&long, None, 0)] {
            let status = client.inspect(name, Primitive::Mutex).await.unwrap();
            let lock = listed.iter().find(|lock| lock.physical == status.physical).expect(name);
            assert_eq!((lock.name.as_deref(), lock.waiters, &lock.holders), (shown, Some(waiters), &status.holders));
        }
        for name in listed.iter().filter_map(|lock| lock.name.as_ref()) {
            assert_eq!(client.inspect(name, Primitive::Mutex).await.unwrap().holders.len(), 1, "{listed:?}");
        }
        for other in [options(port).prefix("other."), options(port).prefix(&prefix).names(NameRule::Strict)] {
            assert_eq!(
                ours(&admin(other)).await.into_iter().map(|lock| lock.name).collect::<Vec<_>>(),
                [const { None }; 4]
            );
        }
        waiter.abort();
    }
}

#[tokio::test]
async fn list_marks_a_name_that_the_server_has_cut() {
    let client = admin(options(mariadb()).names(NameRule::Exact));
    let name = format!("{}{}", unique("cut"), "é".repeat(70));
    let _guard = client.mutex(&name).acquire().await.unwrap();
    let shown: String = name.chars().take(64).chain(['…']).collect();
    let listed = client.list().await.unwrap();
    let lock = listed.iter().find(|lock| lock.physical == shown).unwrap_or_else(|| panic!("{listed:?}"));
    assert_eq!((&lock.name, lock.holders.len()), (&None, 1));
}

#[tokio::test]
async fn list_fails_without_the_grant_or_the_instrument() {
    for flavour in flavours() {
        let server = mysql::MySql::start(flavour, &[]).unwrap();
        let (client, mut sql) = (admin(options(server.port())), SqlSession::admin(server.port()).await);
        assert_eq!(client.list().await.unwrap(), []);
        assert_refused(&locks(server.port()), "grant SELECT").await;
        let _guard = client.mutex("listed").acquire().await.unwrap();
        sql.value("UPDATE performance_schema.setup_instruments SET ENABLED='NO' WHERE NAME LIKE '%/sql/mdl'").await;
        assert_refused(&client, "wait/lock/metadata/sql/mdl").await;
    }
}

/// This is MariaDB's default.
#[tokio::test]
async fn list_fails_without_the_performance_schema() {
    let server = mysql::MySql::start(Flavour::MariaDb, &["--performance-schema=OFF"]).unwrap();
    let client = admin(options(server.port()));
    let _guard = client.mutex("held").acquire().await.unwrap();
    assert_refused(&client, "--performance-schema=ON").await;
}
