//! Tests how MariaDB and MySQL treat names.

use std::time::Duration;

use pilotman_core::{ErrorKind, JobOutcome, NameRule, Primitive};
use pilotman_mysql::MySqlBackend;

use crate::common::{SqlSession, locks, locks_with, mariadb, mysql, options, server_ports, unique};

#[tokio::test]
async fn names_are_case_sensitive() {
    for port in server_ports() {
        for rule in [NameRule::DotNet, NameRule::Strict] {
            let locks = locks_with(options(port).names(rule));
            let name = unique("case");
            let lower = locks.mutex(&name).try_acquire().await.unwrap().expect("the lock should be free");
            let upper =
                locks.mutex(name.to_uppercase()).try_acquire().await.unwrap().expect("the locks should be distinct");
            drop((lower, upper));
        }
    }
}

#[tokio::test]
async fn exact_names_are_case_sensitive_only_on_mariadb() {
    for port in server_ports() {
        let (exact, name) = (locks_with(options(port).names(NameRule::Exact)), unique("exact"));
        let guard = exact.mutex(&name).try_acquire().await.unwrap().expect("the lock should be free");
        let upper = exact.mutex(name.to_uppercase()).try_acquire().await.unwrap();
        assert_eq!(upper.is_some(), port == mariadb());
        drop((guard, upper));
    }
}

#[tokio::test]
async fn names_that_mysql_treats_as_equal_exclude_each_other() {
    let Some(port) = mysql() else { return };
    let (locks, name) = (locks(port), unique("dot"));
    let dotted = locks.mutex(format!("{name}İ")).try_acquire().await.unwrap().expect("the lock should be free");
    // The .NET name rule leaves both names unchanged, but MySQL treats them as one lock, which must not be granted
    // twice.
    assert!(locks.mutex(format!("{name}i")).try_acquire().await.unwrap().is_none());
    dotted.release().await.unwrap();
    locks.mutex(format!("{name}i")).try_acquire().await.unwrap().expect("should be free now").release().await.unwrap();
}

#[tokio::test]
async fn characters_outside_the_basic_plane_are_mapped_for_mysql() {
    let Some(port) = mysql() else { return };
    let (locks, name) = (locks(port), unique("wide"));
    let train = locks.mutex(format!("{name}🚂")).try_acquire().await.unwrap().expect("the lock should be free");
    let owl = locks.mutex(format!("{name}🦉")).try_acquire().await.unwrap().expect("the locks should be distinct");
    drop((train, owl));
    // Exact names are checked only by the server.
    let error = locks_with(options(port).names(NameRule::Exact)).mutex("🚂").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
}

#[tokio::test]
async fn longest_names_are_accepted() {
    for port in server_ports() {
        let (locks, base) = (locks(port), unique(""));
        for character in ["a", "ü", "中"] {
            let name = format!("{base}{}", character.repeat(64 - base.len()));
            assert_eq!(locks.physical_name(&name, Primitive::Mutex).unwrap(), name);
            locks.mutex(&name).try_acquire().await.unwrap().expect("the lock should be free").release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn prefix_is_part_of_the_physical_name() {
    let port = mariadb();
    let (locks, name) = (locks_with(options(port).prefix("shop.")), unique("p"));
    let guard = locks.mutex(&name).try_acquire().await.unwrap().expect("the lock should be free");
    assert!(SqlSession::user(port).await.holder(&format!("shop.{name}")).await.is_some());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn inspect_shows_waiters_and_other_locks_of_the_session() {
    use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD};
    let port = mariadb();
    let (admin, app, name) =
        (locks_with(options(port).user(ADMIN).password(ADMIN_PASSWORD)), locks(port), unique("inspect"));
    let first = app.mutex(&name).try_acquire().await.unwrap().expect("the lock should be free");
    let second = app.mutex(format!("{name}-2")).try_acquire().await.unwrap().expect("the lock should be free");
    let found = admin.inspect(&name, Primitive::Mutex).await.unwrap();
    assert_eq!((found.holders.len(), found.waiters), (1, Some(0)), "{found:?}");
    assert!(found.holders[0].owner.contains("user locker"), "{found:?}");
    // The application user can't see waiters.
    assert_eq!(app.inspect(&name, Primitive::Mutex).await.unwrap().waiters, None);
    let ended = admin.force_release(&name, Primitive::Mutex).await.unwrap();
    assert!(ended[0].owner.contains("1 other lock that"), "{ended:?}");
    crate::common::with_timeout("the loss is reported", first.lost()).await;
    crate::common::with_timeout("the loss is reported", second.lost()).await;
}

#[tokio::test]
async fn inspect_counts_only_waiters_for_the_same_name() {
    use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD};
    for port in server_ports() {
        let admin = locks_with(options(port).user(ADMIN).password(ADMIN_PASSWORD)).with_physical_names();
        let waiters = async |name: &str| admin.inspect(name, Primitive::Mutex).await.unwrap().waiters;
        let [plain, accented] = {
            let base = unique("count");
            ["e", "é"].map(|letter| format!("{base}{letter}"))
        };
        let _guards = (admin.mutex(&plain).acquire().await.unwrap(), admin.mutex(&accented).acquire().await.unwrap());
        let mutex = locks(port).mutex(&accented);
        let wait = tokio::spawn(async move { mutex.acquire().await });
        crate::common::until("it waits", async || waiters(&accented).await == Some(1)).await;
        assert_eq!(waiters(&plain).await, Some(0));
        wait.abort();
        if port == mariadb() {
            // The server lists only the first 64 characters of a name, so the number of waiters is unknown.
            let long = unique(&"x".repeat(100));
            let _guard = admin.mutex(&long).acquire().await.unwrap();
            assert_eq!(waiters(&long).await, None);
        }
    }
}

/// Regression: a name that the server rejected ended the session.
#[tokio::test]
async fn refused_name_loses_no_hold() {
    let Some(port) = mysql() else { return };
    let locks = locks_with(options(port).names(NameRule::Exact));
    let guard = locks.mutex(unique("held")).try_acquire().await.unwrap().expect("the lock should be free");
    for _ in 0..3 {
        let error = locks.mutex("🚂").try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
        let error = locks.mutex("🚂").acquire_timeout(Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
    }
    assert!(guard.ensure_held().is_ok(), "{:?}", guard.state());
    guard.release().await.unwrap();
}

/// Regression: the server truncates names at a NUL, so all names mapped to the same lock.
#[tokio::test]
async fn prefix_with_a_nul_is_refused() {
    let error = MySqlBackend::new(options(3306).prefix("a\0")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
}

/// Regression: the applications shared one record, so only the first one's job ran.
#[tokio::test]
async fn prefix_separates_the_records_of_jobs() {
    let (port, name) = (mariadb(), unique("job"));
    for (prefix, should_run) in [("shop:", true), ("blog:", true), ("shop:", false)] {
        let job = locks_with(options(port).prefix(prefix)).mutex(&name).job().at_least(Duration::from_secs(3600));
        let outcome = job.run(|_| async {}).await.unwrap();
        assert_eq!(matches!(outcome, JobOutcome::Ran(())), should_run, "{prefix} {outcome:?}");
    }
}
