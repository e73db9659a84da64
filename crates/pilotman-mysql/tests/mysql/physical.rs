//! Tests that physical names interoperate with the .NET library and other programs.

use pilotman_core::{ErrorKind, NameRule, Primitive};

use crate::common::{SqlSession, locks, locks_with, mariadb, options, server_ports, unique, with_timeout};

/// The data file has the physical names that the .NET library produced for 511 lock names. Each line is
/// `[name, physical name]`; the physical name is omitted if it equals the name.
#[test]
fn names_match_the_dotnet_library() {
    // The port doesn't matter, because this test never connects.
    let locks = locks(1);
    for line in include_str!("../dotnet-names.jsonl").lines() {
        let row: Vec<String> = serde_json::from_str(line).unwrap();
        assert_eq!(locks.physical_name(&row[0], Primitive::Mutex).unwrap(), *row.last().unwrap(), "{:?}", row[0]);
    }
}

#[tokio::test]
async fn physical_name_selects_the_lock_of_a_migration_tool() {
    for port in server_ports() {
        let mut migration = SqlSession::user(port).await;
        let exact = locks_with(options(port).names(NameRule::Exact).prefix(""));
        for locks in [locks_with(options(port).prefix("shop.")).with_physical_names(), exact] {
            for name in [unique("Flyway"), unique("LOCKS.TABLE")] {
                let (get, release) = (format!("SELECT GET_LOCK('{name}',0)"), format!("SELECT RELEASE_LOCK('{name}')"));
                assert_eq!(migration.value(&get).await.as_deref(), Some("1"));
                let mutex = locks.mutex(&name);
                assert!(mutex.try_acquire().await.unwrap().is_none());
                assert_eq!(locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.len(), 1);
                let waiting = tokio::spawn(async move { mutex.acquire().await });
                migration.value(&release).await;
                let guard = with_timeout("the waiter gets the lock", waiting).await.unwrap().unwrap();
                assert_eq!(migration.value(&get).await.as_deref(), Some("0"));
                guard.release().await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn length_limit_of_physical_names_depends_on_the_server() {
    let longest = "x".repeat(192 - unique("").len());
    for port in server_ports() {
        let locks = locks(port).with_physical_names();
        match (port == mariadb(), locks.mutex(unique(&longest)).try_acquire().await) {
            (true, guard) => assert!(guard.unwrap().is_some(), "MariaDB refused 192 bytes"),
            (false, error) => {
                assert_eq!(error.unwrap_err().kind(), ErrorKind::InvalidName, "MySQL accepted more than 64 characters")
            }
        }
        assert_eq!(locks.mutex("x".repeat(193)).try_acquire().await.unwrap_err().kind(), ErrorKind::InvalidName);
    }
}
