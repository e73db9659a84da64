//! Tests that a session prepares a statement if it uses that statement repeatedly.

use pilotman_core::{Locks, Release};
use pilotman_testkit::servers::mysql::MySql as Server;

use crate::common::{SqlSession, flavours, locks};

/// Checks that `holder` excludes new sessions, which haven't prepared their statements yet.
async fn assert_excludes_unprepared_sessions(holder: &Locks, port: u16) {
    for name in ["a", "b", "c", "é'\\漢", "😀", &"漢".repeat(64)] {
        let guard = holder.mutex(name).try_acquire().await.unwrap().unwrap();
        let other = locks(port);
        assert!(other.mutex(name).try_acquire().await.unwrap().is_none(), "{name}");
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        let guard = other.mutex(name).try_acquire().await.unwrap().unwrap();
        assert!(holder.mutex(name).try_acquire().await.unwrap().is_none(), "{name}");
        guard.release().await.unwrap();
    }
}

/// Prepared and unprepared statements map a name to the same lock, even if the session's character set is latin1.
/// Locking also works if the server allows no prepared statements.
#[tokio::test]
async fn prepared_statements_lock_the_same_names_and_are_optional() {
    for flavour in flavours() {
        let server = Server::start(flavour, &[]).unwrap();
        let mut admin = SqlSession::admin(server.port()).await;
        admin.value("SET GLOBAL init_connect='SET NAMES latin1'").await;
        for (limit, prepared_count) in [(0, "0"), (100, "2")] {
            admin.value(&format!("SET GLOBAL max_prepared_stmt_count={limit}")).await;
            let holder = locks(server.port());
            assert_excludes_unprepared_sessions(&holder, server.port()).await;
            let status = server.sql("SHOW GLOBAL STATUS LIKE 'Prepared_stmt_count'").unwrap();
            assert_eq!(status.split_whitespace().last(), Some(prepared_count));
            admin.value("SET GLOBAL read_only=1").await;
            let error = holder.mutex("a").try_acquire().await.unwrap_err();
            assert!(error.to_string().contains("read-only"), "{error}");
            admin.value("SET GLOBAL read_only=0").await;
        }
    }
}
