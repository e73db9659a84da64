//! Tests which token rows pruning deletes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman_core::backend::Leftover;
use pilotman_core::unstable::LocksExt;
use pilotman_core::{Locks, NameRule, Primitive};
use pilotman_mysql::{MySql, TlsMode};
use tokio::sync::Notify;

use crate::common::{SqlSession, locks_with, mariadb, mysql, options, server_ports, unique, until, with_timeout};
use crate::proxy::rewriting_proxy_port;
use crate::tokens::{has_token_warning, next_token};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Tables and a prefix that no other test uses.
struct Fixture {
    port: u16,
    table: String,
    prefix: String,
    admin: SqlSession,
}

impl Fixture {
    async fn new(port: u16) -> Self {
        let table = unique("pruned").replace('-', "_");
        Self { port, prefix: format!("{table}:"), table, admin: SqlSession::admin(port).await }
    }

    fn options_at(&self, port: u16) -> MySql {
        let mysql = options(port).token_table(&self.table).unwrap();
        mysql.record_table(format!("{}_record", self.table)).unwrap().prefix(&self.prefix)
    }

    fn client(&self) -> Locks {
        locks_with(self.options_at(self.port))
    }

    /// Moves a lock's token by this many days, and returns it.
    async fn shift(&mut self, name: &str, days: i64) -> u64 {
        let Self { table, prefix, admin, .. } = self;
        let row = format!("WHERE name='{prefix}{name}'");
        admin.value(&format!("UPDATE {table} SET token=token+{days}*86400000000 {row}")).await;
        admin.number(&format!("SELECT token FROM {table} {row}")).await
    }

    async fn count_rows(&mut self) -> u64 {
        self.admin.number(&format!("SELECT COUNT(*) FROM {}", self.table)).await
    }
}

fn names(leftovers: &[Leftover]) -> Vec<&str> {
    leftovers.iter().map(|leftover| leftover.name.as_deref().unwrap_or("unknown")).collect()
}

#[tokio::test]
async fn only_old_tokens_of_free_locks_are_pruned() {
    for port in server_ports() {
        let mut fixture = Fixture::new(port).await;
        let (locks, pruner) = (fixture.client(), fixture.client());
        assert_eq!(pruner.prune(DAY).await.unwrap(), [], "there is no table yet");
        let guard = locks.mutex("held").fenced().unwrap().acquire().await.unwrap();
        let held_token = fixture.shift("held", -2).await;
        for name in ["old", "recent"] {
            next_token(&locks, name).await;
        }
        fixture.shift("old", -2).await;
        // Version 0.1.0 counted from 1.
        fixture.admin.value(&format!("INSERT INTO {} VALUES ('{}small',3)", fixture.table, fixture.prefix)).await;

        assert_eq!(pruner.prune(Duration::MAX).await.unwrap(), []);
        assert_eq!(names(&pruner.prunable(DAY).await.unwrap()), ["old", "small"]);
        assert_eq!(fixture.count_rows().await, 4);
        let pruned = pruner.prune(DAY).await.unwrap();
        assert_eq!(names(&pruned), ["old", "small"]);
        assert_eq!(pruned[0].physical, format!("{}old", fixture.prefix));
        assert!((DAY * 2..DAY * 3).contains(&pruned[0].age), "{pruned:?}");
        assert_eq!(fixture.count_rows().await, 2);
        assert_eq!(pruner.inspect("held", Primitive::Mutex).await.unwrap().token, Some(held_token));
        assert_eq!(pruner.warnings(), []);
        guard.finish().await.unwrap();
    }
}

#[tokio::test]
async fn tokens_rise_after_a_prune_even_if_they_are_ahead_of_the_clock() {
    for port in server_ports() {
        let mut fixture = Fixture::new(port).await;
        let behind = next_token(&fixture.client(), "behind").await;
        next_token(&fixture.client(), "ahead").await;
        let ahead = fixture.shift("ahead", 1).await;

        let pruned = fixture.client().prune(Duration::ZERO).await.unwrap();
        // A new client remembers no token.
        assert!(next_token(&fixture.client(), "ahead").await > ahead);
        assert!(next_token(&fixture.client(), "behind").await > behind);
        assert_eq!(names(&pruned), ["behind"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_token_is_not_reported_as_lost() {
    let mut fixture = Fixture::new(mariadb()).await;
    let days = Arc::new(AtomicU32::new(0));
    let passed = days.clone();
    let advance_clock = move |sql: String| {
        let later = format!("UTC_TIMESTAMP(6)+INTERVAL {} DAY", passed.load(Ordering::SeqCst));
        std::future::ready(sql.replace("UTC_TIMESTAMP(6)", &later))
    };
    let proxy_port = rewriting_proxy_port(fixture.port, advance_clock).await;
    let locks = locks_with(fixture.options_at(proxy_port).tls(TlsMode::Disable));
    let guard = locks.mutex("a").fenced().unwrap().acquire().await.unwrap();
    // Only a new session looks for lost tokens.
    fixture.admin.kill_holder(&format!("{}a", fixture.prefix)).await;
    with_timeout("the loss is reported", guard.lost()).await;
    days.store(2, Ordering::SeqCst);
    until("the row is pruned", async || !locks.prune(DAY).await.unwrap().is_empty()).await;

    assert!(next_token(&locks, "b").await > guard.token());
    assert!(!has_token_warning(&locks).await);
}

#[tokio::test]
async fn rows_that_do_not_show_the_prefix_stay() {
    for port in server_ports() {
        let fixture = Fixture::new(port).await;
        let client = |prefix: &str, rule| locks_with(fixture.options_at(port).prefix(prefix).names(rule));
        next_token(&client("other:", NameRule::DotNet), &unique("a")).await;
        next_token(&client(&fixture.prefix, NameRule::Strict), "a").await;
        next_token(&fixture.client(), "Hashed").await;

        assert_eq!(names(&fixture.client().prune(Duration::ZERO).await.unwrap()), ["unknown"]);
        assert_eq!(client("", NameRule::DotNet).prune(Duration::ZERO).await.unwrap().len(), 2);
    }
}

#[tokio::test]
async fn rows_whose_lock_is_unknown_stay() {
    let Some(port) = mysql() else { return };
    let mut fixture = Fixture::new(port).await;
    let locks = fixture.client();
    let guard = locks.mutex("🔒").fenced().unwrap().acquire().await.unwrap();
    let Fixture { table, prefix, admin, .. } = &mut fixture;
    let invalid = format!("(CONCAT('{prefix}',X'ff'),1),(CONCAT('{prefix}',REPEAT('x',200)),1)");
    admin.value(&format!("INSERT INTO {table} VALUES {invalid}")).await;

    assert_eq!(locks.prune(Duration::ZERO).await.unwrap(), []);
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn user_without_delete_prunes_only_records() {
    for port in server_ports() {
        let mut fixture = Fixture::new(port).await;
        let job = fixture.client().mutex("a").job().at_least(Duration::from_micros(1));
        assert!(!job.run(async |_| ()).await.unwrap().is_skipped());
        let Fixture { table, admin, .. } = &mut fixture;
        admin.value(&format!("CREATE USER {table} IDENTIFIED BY 'x'")).await;
        admin.value(&format!("GRANT SELECT, INSERT, UPDATE ON {table} TO {table}")).await;
        admin.value(&format!("GRANT SELECT, DELETE ON {table}_record TO {table}")).await;
        let pruner = locks_with(fixture.options_at(port).user(&fixture.table).password("x"));

        for found in [pruner.prunable(Duration::ZERO).await.unwrap(), pruner.prune(Duration::ZERO).await.unwrap()] {
            assert!(matches!(&found[..], [record] if record.physical.starts_with("job:")), "{found:?}");
        }
        assert_eq!(fixture.count_rows().await, 1);
        assert_eq!(pruner.warnings(), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_that_is_issued_just_before_the_deletion_stays() {
    for port in server_ports() {
        let mut fixture = Fixture::new(port).await;
        next_token(&fixture.client(), "a").await;
        let (is_reached, is_open) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let gate = (is_reached.clone(), is_open.clone());
        let hold_back_deletion = move |sql: String| {
            let (is_reached, is_open) = gate.clone();
            async move {
                if sql.contains("DELETE FROM") {
                    is_reached.notify_one();
                    is_open.notified().await;
                }
                sql
            }
        };
        let proxy_port = rewriting_proxy_port(port, hold_back_deletion).await;
        let pruner = locks_with(fixture.options_at(proxy_port).tls(TlsMode::Disable));

        let arrive = async {
            with_timeout("the deletion is sent", is_reached.notified()).await;
            // As if the clock was set back, which makes the new token depend on its row.
            fixture.shift("a", 1).await;
            let guard = fixture.client().mutex("a").fenced().unwrap().try_acquire().await.unwrap();
            is_open.notify_one();
            guard.expect("the lock is free")
        };
        let (pruned, guard) = tokio::join!(pruner.prune(Duration::ZERO), arrive);
        let token = guard.token();
        guard.finish().await.unwrap();
        assert!(next_token(&fixture.client(), "a").await > token);
        assert_eq!(pruned.unwrap(), []);
    }
}

#[tokio::test]
async fn prune_goes_on_after_it_loses_a_deadlock() {
    let mut fixture = Fixture::new(mariadb()).await;
    let locks = fixture.client();
    for name in ["a", "b"] {
        next_token(&locks, name).await;
    }
    let mut observer = SqlSession::admin(fixture.port).await;
    let waiting = format!(
        "SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state='LOCK WAIT' AND trx_query LIKE '%{}%'",
        fixture.table
    );
    // The server rolls back the transaction that has written less.
    fixture.admin.value("BEGIN").await;
    fixture.admin.value(&format!("INSERT INTO {} SELECT seq,1 FROM seq_1_to_100", fixture.table)).await;
    fixture.shift("b", 1).await;

    let close_the_cycle = async {
        until("the prune waits", async || {
            // The server refreshes this table only if nobody has read it for 100 ms.
            tokio::time::sleep(Duration::from_millis(150)).await;
            observer.number(&waiting).await > 0
        })
        .await;
        let Fixture { table, prefix, admin, .. } = &mut fixture;
        admin.value(&format!("SELECT token FROM {table} WHERE name='{prefix}a' FOR UPDATE")).await;
        admin.value("COMMIT").await;
    };
    let (pruned, ()) = tokio::join!(locks.prune(Duration::ZERO), close_the_cycle);
    assert_eq!(names(&pruned.unwrap()), ["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_table_is_pruned_while_its_locks_are_used_under_load() {
    for port in server_ports() {
        let mut fixture = Fixture::new(port).await;
        let (locks, pruner) = (fixture.client(), fixture.client());
        next_token(&locks, "first").await;
        let Fixture { table, prefix, admin, .. } = &mut fixture;
        for start in (0..100_000).step_by(10_000) {
            let rows: Vec<_> = (start..start + 10_000).map(|index| format!("('{prefix}{index:05}',1)")).collect();
            admin.value(&format!("INSERT INTO {table} VALUES {}", rows.join(","))).await;
        }

        let use_a_lock_in_each_page = async {
            for index in (0..100_000).step_by(200) {
                let mutex = locks.mutex(format!("{index:05}")).fenced().unwrap();
                mutex.try_acquire().await.unwrap().expect("the lock is free").finish().await.unwrap();
            }
        };
        let (pruned, ()) = tokio::join!(pruner.prune(DAY), use_a_lock_in_each_page);
        assert!((99_500..=100_000).contains(&pruned.unwrap().len()));
        assert_eq!(fixture.count_rows().await, 501);
    }
}
