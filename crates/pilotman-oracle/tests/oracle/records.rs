//! Tests the table with the records of elections and jobs.

use std::time::Duration;

use pilotman_core::backend::{RecordKey, RecordKind};
use pilotman_core::{ErrorKind, Locks, Name, NameRule, Result};
use pilotman_oracle::{OracleBackend, SessionOptions};
use pilotman_testkit_oracle::Privilege;
use pilotman_testkit_oracle::database::Value;

use crate::common::{Database, locks, locks_with, until, with_timeout};

const TABLE: &str = "APP.PILOTMAN_RECORD";

/// Runs a job at most once an hour. Returns whether it ran.
async fn run(locks: &Locks, name: &str) -> Result<bool> {
    let job = locks.mutex(name).job().at_least(Duration::from_secs(3600));
    Ok(!job.run(async |_| ()).await?.is_skipped())
}

/// Leaves a job's record that `prune` may remove.
async fn run_briefly(locks: &Locks, name: &str) {
    let job = locks.mutex(name).job().at_least(Duration::from_micros(1));
    assert!(!job.run(async |_| ()).await.unwrap().is_skipped());
}

#[tokio::test]
async fn only_a_write_creates_the_table() {
    let database = Database::start();
    let locks = locks(&database);
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    assert!(locks.jobs().await.unwrap().is_empty() && locks.prune(Duration::ZERO).await.unwrap().is_empty());
    assert!(locks.election("e").leader().await.unwrap().is_none());
    assert_eq!(database.rows(TABLE), None);
    assert!(run(&locks, "j").await.unwrap());
    assert_eq!(database.rows(TABLE).unwrap().len(), 1, "the record is committed");
}

#[tokio::test]
async fn job_runs_on_a_service_with_parallel_dml() {
    let database = Database::start();
    database.configure(|catalog| catalog.has_parallel_dml = true);
    assert!(run(&locks(&database), "j").await.unwrap());
}

#[tokio::test]
async fn missing_permissions_have_advice_and_run_no_job() {
    let database = Database::start();
    database.deny(Privilege::CreateTable);
    let locks = locks(&database);
    let error = run(&locks, "j").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.to_string().contains("CREATE TABLE \"PILOTMAN_RECORD\" (id"), "{error}");

    // The table of another user looks missing, but its name is taken.
    database.configure(|catalog| (catalog.denied.clear(), catalog.other_objects.insert(TABLE.into())));
    let error = run(&locks, "j").await.unwrap_err();
    assert!(error.to_string().contains("GRANT SELECT, INSERT, UPDATE ON \"PILOTMAN_RECORD\" TO APP"), "{error}");

    database.configure(|catalog| catalog.other_objects.clear());
    database.deny(Privilege::Views);
    run_briefly(&locks, "j").await;
    assert!(!run(&locks, "j").await.unwrap(), "a job needs no view");
    let error = locks.prune(Duration::ZERO).await.unwrap_err();
    assert!(error.to_string().contains("GRANT SELECT ON SYS.GV_$LOCK"), "{error}");

    database.configure(|catalog| catalog.denied = [Privilege::DeleteRows].into());
    let error = locks.prune(Duration::ZERO).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.to_string().contains("GRANT SELECT, DELETE ON"), "{error}");
}

#[tokio::test]
async fn table_follows_the_sequence() {
    let database = Database::start();
    let shared = || database.options().token_sequence("SHARED.TOKENS").unwrap();
    assert!(run(&locks_with(shared()), "j").await.unwrap());
    assert!(run(&locks_with(shared().record_table("OTHER.RUNS").unwrap()), "j").await.unwrap());
    assert!(run(&locks_with(shared().record_table("JOBS").unwrap()), "j").await.unwrap());
    let tables = ["SHARED.PILOTMAN_RECORD", "OTHER.RUNS", "SHARED.JOBS", "APP.JOBS", TABLE];
    assert_eq!(tables.map(|table| database.rows(table).is_some()), [true, true, true, false, false]);
    let error = OracleBackend::new(database.options().record_table("SHARED.RUNS").unwrap()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.to_string().contains("add the schema to token-sequence"), "{error}");
}

/// Another session inserts the row first, and commits only when the backend's insert waits for it.
#[tokio::test(flavor = "multi_thread")]
async fn later_version_wins_a_race_of_inserts() {
    for (rival_token, is_replaced) in [(1, true), (i64::MAX, false)] {
        let database = Database::start();
        let locks = locks(&database);
        run(&locks, "creates the table").await.unwrap();
        let rival = database.connect();
        let id = pilotman_session::record_id(&RecordKey { name: Name::new("e").unwrap(), kind: RecordKind::Election });
        let insert = format!(
            "INSERT INTO pilotman_record (id, name, token, revision, since, value) \
             SELECT '{id}', 'e', {rival_token}, 0, SYSTIMESTAMP, 'rival' FROM DUAL"
        );
        rival.execute(&insert, &[]).unwrap();
        let campaign = tokio::spawn(async move { locks.election("e").try_campaign_for("own", Duration::ZERO).await });
        until("the insert waits", || database.has_waited_for_row()).await;
        rival.commit().unwrap();
        let outcome = with_timeout("the campaign ends", campaign).await.unwrap();
        assert_eq!(matches!(outcome, Ok(Some(_))), is_replaced, "{outcome:?}");
        let value = database.rows(TABLE).unwrap()[0][5].clone();
        assert_eq!(value != Value::Text("rival".into()), is_replaced, "{value:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_row_fails_a_write_and_a_prune_without_effect() {
    let database = Database::start();
    let locks = locks(&database);
    let job = locks.mutex("j").job();
    let run_tick = async |tick: &str| job.clone().tick(tick).run(async |_| ()).await.map(|run| !run.is_skipped());
    run_briefly(&locks, "j").await;
    let (rows, operator) = (database.rows(TABLE), database.connect());
    operator.execute("DELETE FROM pilotman_record", &[]).unwrap();
    for error in [locks.prune(Duration::ZERO).await.unwrap_err(), run_tick("2").await.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Unavailable && error.has_no_effect(), "{error:?}");
        assert!(error.to_string().contains("end the transaction that has locked a row"), "{error}");
    }
    operator.rollback().unwrap();
    assert_eq!(database.rows(TABLE), rows);
    assert!(run_tick("2").await.unwrap());
}

#[tokio::test]
async fn ticks_and_values_survive_a_character_set_without_them() {
    let database = Database::start();
    database.configure(|catalog| catalog.character_set = "US7ASCII");
    let locks = locks(&database);
    for (tick, is_skipped) in [("日報-1", false), ("日報-1", true), ("月報-1", false)] {
        let outcome = locks.mutex("j").job().tick(tick).run(async |_| ()).await.unwrap();
        assert_eq!(outcome.is_skipped(), is_skipped, "{tick}");
    }
    let (election, longest) = (locks.election("e"), "é".repeat(1024));
    for (value, stored) in [
        ("host 1%", "host 1%"),
        ("é", "base64:w6k="),
        ("base64:w6k=", "base64:YmFzZTY0Onc2az0="),
        (longest.as_str(), format!("base64:{}w6k=", "w6nDqcOp".repeat(341)).as_str()),
    ] {
        let leadership = election.campaign(value).await.unwrap();
        assert_eq!(election.leader().await.unwrap().unwrap().value(), value);
        assert_eq!(database.rows(TABLE).unwrap()[0][5], Value::Text(stored.into()));
        leadership.resign().await.unwrap();
    }
}

#[tokio::test]
async fn long_name_fits_its_column_and_is_never_pruned() {
    let database = Database::start();
    let (locks, name) = (locks(&database), "𝄞".repeat(1000));
    run_briefly(&locks, &name).await;
    assert!(!run(&locks, &name).await.unwrap());
    assert_eq!(locks.jobs().await.unwrap().len(), 1);
    assert!(locks.prune(Duration::ZERO).await.unwrap().is_empty());
}

/// A page has 100 rows.
#[tokio::test]
async fn jobs_are_listed_and_pruned_across_pages() {
    let database = Database::start();
    let with_prefix = |prefix: &str| database.options().prefix(prefix);
    let (own, other) = (locks_with(with_prefix("own.")), locks_with(with_prefix("other.")));
    for nth in 0..105 {
        run_briefly(&own, &format!("j{nth}")).await;
    }
    run_briefly(&other, "j0").await;
    assert_eq!(own.jobs().await.unwrap().len(), 105);
    let _held = locks_with(with_prefix("own.").names(NameRule::Strict)).mutex("j7").acquire().await.unwrap();
    assert_eq!(own.prune(Duration::ZERO).await.unwrap().len(), 104);
    for (locks, left) in [(&own, "j7"), (&other, "j0")] {
        assert_eq!(locks.jobs().await.unwrap().into_iter().map(|job| job.name).collect::<Vec<_>>(), [left]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_of_a_locked_row_is_repeated_without_waiting_on_the_server() {
    let database = Database::start();
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(60);
    let locks = locks_with(database.options().sessions(sessions));
    let leadership = locks.election("e").campaign("first").await.unwrap();
    let operator = database.connect();
    operator.execute("DELETE FROM pilotman_record", &[]).unwrap();

    let run_job_and_unlock = async {
        assert!(run(&locks, "j").await.unwrap());
        operator.rollback().unwrap();
    };
    tokio::join!(leadership.proclaim("second"), run_job_and_unlock).0.unwrap();
    assert!(!database.has_waited_for_row());
}
