//! Tests the operations that need extra permissions (inspection, force release and tokens), and the errors when a
//! permission is missing.

use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit_mssql::{Fault, Permissions, SqlError, StandIn};

use crate::common::{
    assert_error, assert_no_locks, connection, execute, holder, locks, locks_with, options, server, token, until,
    with_timeout,
};

#[tokio::test]
async fn force_release_ends_the_holders_session() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let guard = one.mutex("m").acquire().await.unwrap();
    let bystander = one.mutex("n").acquire().await.unwrap();
    let found = other.inspect("m", Primitive::Mutex).await.unwrap();
    assert_eq!((found.physical.as_str(), found.holders.len(), found.waiters), ("m", 1, Some(0)));
    let owner = &found.holders[0].owner;
    assert!(owner.starts_with("session ") && owner.contains("pilotman"), "{owner}");
    assert!(other.list().await.unwrap().iter().any(|lock| lock.name.as_deref() == Some("m")));
    let broken = other.force_release("m", Primitive::Mutex).await.unwrap();
    assert!(broken[0].owner.contains("1 other lock that"), "{broken:?}");
    guard.lost().await;
    bystander.lost().await;
    drop((guard, bystander));
    assert_no_locks(&server).await;
}

/// The server's views show only the first 32 characters of a resource name.
#[tokio::test]
async fn names_with_the_same_start_are_not_confused() {
    let server = server();
    let locks = locks(&server);
    let names = ["a", "b", "c"].map(|end| format!("{}{end}", "x".repeat(40)));
    let first = locks.mutex(&names[0]).acquire().await.unwrap();
    let inspect = async |name: &str| locks.inspect(name, Primitive::Mutex).await.unwrap().holders;
    assert_eq!(inspect(&names[0]).await.len(), 1);
    assert!(inspect(&names[1]).await.is_empty(), "a free lock has no holders");
    assert!(locks.force_release(&names[1], Primitive::Mutex).await.unwrap().is_empty());
    first.ensure_held().unwrap();
    let second = locks.mutex(&names[1]).acquire().await.unwrap();
    assert!(inspect(&names[1]).await.iter().all(|holder| holder.owner.contains("same 32 characters")));
    assert!(inspect(&names[2]).await.is_empty(), "a free lock has no holders");
    let error = locks.force_release(&names[0], Primitive::Mutex).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["same 32 characters", "names=strict"]);
    second.release().await.unwrap();
    assert_eq!(locks.force_release(&names[0], Primitive::Mutex).await.unwrap().len(), 1);
    first.lost().await;
    drop(first);
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn truncated_name_is_marked_even_if_it_looks_like_a_hash() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let _long = one.mutex("reportgenerationforallcustomersmonthly").acquire().await.unwrap();
    let _hashed = one.rw_lock("report").read().await.unwrap();
    let mut expected =
        ["reportgenerationforallcustomersm…".into(), one.physical_name("report", Primitive::Read).unwrap()];
    expected.sort();
    for locks in [&one, &other] {
        assert_eq!(Vec::from_iter(locks.list().await.unwrap().into_iter().map(|lock| lock.physical)), expected);
    }
}

/// The server's views truncate resource names after 32 UTF-16 units. In this test, that splits a surrogate pair.
#[tokio::test]
async fn name_truncated_inside_a_surrogate_pair_is_found() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let name = format!("{}\u{1F512}", "x".repeat(31));
    let guard = one.mutex(&name).acquire().await.unwrap();
    let bystander = other.mutex("beside").acquire().await.unwrap();
    let found = other.inspect(&name, Primitive::Mutex).await.unwrap();
    assert_eq!(found.holders.len(), 1, "{found:?}");
    let truncated = format!("{}\u{FFFD}…", &name[..31]);
    assert!(other.list().await.unwrap().iter().any(|lock| lock.physical == truncated && lock.name.is_none()));
    bystander.ensure_held().unwrap();
    assert_eq!(other.force_release(&name, Primitive::Mutex).await.unwrap().len(), 1);
    guard.lost().await;
    bystander.release().await.unwrap();
    assert_no_locks(&server).await;
}

/// If only one of two sessions can be ended, the error names both the remaining session and the ended one.
#[tokio::test]
async fn partly_failed_force_release_names_ended_sessions() {
    for keeps_first in [true, false] {
        let server = server();
        let (one, other, admin) = (locks(&server), locks(&server), locks(&server));
        let first = one.rw_lock("r").read().await.unwrap();
        let first_session = server.locks()[0].session;
        let second = other.rw_lock("r").read().await.unwrap();
        let second_session = server.locks().iter().find(|row| row.session != first_session).unwrap().session;
        let (kept, gone) = if keeps_first { (first_session, second_session) } else { (second_session, first_session) };
        server.fault(&format!("KILL {kept}"), Fault::Error(SqlError::new(6102, "not today").class(14)));
        let error = admin.force_release("r", Primitive::Read).await.unwrap_err();
        let parts = [format!("can't end session {kept}"), format!("after ending session {gone}")];
        assert_error(&error, ErrorKind::Unavailable, &[&parts[0], &parts[1], "not today", "ALTER ANY CONNECTION"]);
        assert!(!error.has_no_effect());
        let (kept_guard, lost_guard) = if keeps_first { (first, second) } else { (second, first) };
        with_timeout("the loss is reported", lost_guard.lost()).await;
        kept_guard.ensure_held().unwrap();
        kept_guard.release().await.unwrap();
        drop(lost_guard);
        assert_no_locks(&server).await;
    }
}

#[tokio::test]
async fn missing_permissions_are_named() {
    let server = server();
    let locks = locks(&server);
    let guard = locks.mutex("m").acquire().await.unwrap();
    let all = Permissions::default();
    server.permissions(Permissions { view_server_state: false, ..all });
    let found = locks.inspect("m", Primitive::Mutex).await.unwrap();
    assert!(found.holders[0].owner.contains("VIEW SERVER STATE"), "{found:?}");
    assert_error(&locks.list().await.unwrap_err(), ErrorKind::Misconfigured, &["VIEW SERVER STATE"]);
    server.permissions(Permissions { kill: false, ..all });
    let error = locks.force_release("m", Primitive::Mutex).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["ALTER ANY CONNECTION"]);
    server.permissions(Permissions { execute: false, ..all });
    assert_error(&locks.mutex("n").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, &["lacks a permission"]);
    server.permissions(all);
    guard.ensure_held().unwrap();
    guard.release().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn token_sequence_is_created_and_shared() {
    let server = StandIn::builder().permissions(Permissions { create_sequence: false, ..Permissions::default() });
    let server = server.start().unwrap();
    let locks = locks(&server);
    let fenced = locks.mutex("m").fenced().unwrap();
    let error = fenced.acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["CREATE SEQUENCE [dbo].[pilotman_fencing_token]", "grant UPDATE"]);
    assert!(server.locks().is_empty(), "the lock must be released if no token can be issued");
    server.permissions(Permissions::default());
    let mut last = 0;
    for _ in 0..3 {
        let guard = fenced.acquire().await.unwrap();
        assert!(guard.token() > last);
        last = guard.token();
        guard.release().await.unwrap();
    }
    // Another client and another name use the same sequence.
    let other = crate::common::locks(&server);
    let guard = other.mutex("n").fenced().unwrap().acquire().await.unwrap();
    assert!(guard.token() > last);
    guard.release().await.unwrap();
    assert_no_locks(&server).await;
}

/// If the sequence is dropped or reset, tokens still increase.
#[tokio::test]
async fn dropped_or_reset_sequence_is_repaired() {
    let server = server();
    let (one, mut admin) = (locks(&server), connection(&server).await);
    let fenced = one.mutex("m").fenced().unwrap();
    let mut last = 0;
    for statement in [
        "SELECT 1",
        "DROP SEQUENCE [dbo].[pilotman_fencing_token]",
        "ALTER SEQUENCE [dbo].[pilotman_fencing_token] RESTART WITH 5",
        "DROP SEQUENCE [dbo].[pilotman_fencing_token]",
    ] {
        admin.simple_query(statement).await.unwrap().into_results().await.unwrap();
        for _ in 0..3 {
            let guard = fenced.acquire().await.unwrap();
            assert!(guard.token() > last, "{} after {last}, after {statement}", guard.token());
            last = guard.token();
            guard.release().await.unwrap();
        }
    }
    let findings = one.diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.to_string().contains("lost fencing tokens")), "{findings:?}");
    // A new client continues above all earlier tokens.
    let guard = locks(&server).mutex("n").fenced().unwrap().acquire().await.unwrap();
    assert!(guard.token() > last, "{} after {last}", guard.token());
    drop(guard);
    assert_no_locks(&server).await;
}

/// The same resource under another database principal (`@DbPrincipal`) is a different lock.
#[tokio::test]
async fn force_release_spares_the_lock_of_another_principal() {
    let server = server();
    let (locks, mut other) = (locks(&server), connection(&server).await);
    let acquire = "DECLARE @r int; EXEC @r = sp_getapplock N'm', 'Exclusive', 'Session', 0, 'dbo'; SELECT @r";
    other.simple_query(acquire).await.unwrap().into_results().await.unwrap();
    assert_eq!(server.locks()[0].principal, "dbo");
    assert!(locks.inspect("m", Primitive::Mutex).await.unwrap().holders.is_empty());
    assert!(locks.list().await.unwrap().is_empty());
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(locks.inspect("m", Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(locks.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    guard.lost().await;
    assert_eq!(server.locks().len(), 1, "{:?}", server.locks());
    other.close().await.unwrap();
    assert_no_locks(&server).await;
}

/// A changed password is used for the next session.
#[tokio::test]
async fn login_is_read_for_each_session() {
    let server = server();
    let password = std::sync::Arc::new(std::sync::Mutex::new("wrong"));
    let shared_password = password.clone();
    let locks = locks_with(options(&server).login_from(move || {
        let password = *shared_password.lock().unwrap();
        Box::pin(async move { Ok(("pilotman".to_owned(), password.to_owned())) })
    }));
    assert_error(&locks.mutex("m").acquire().await.unwrap_err(), ErrorKind::Misconfigured, &["refuses the login"]);
    *password.lock().unwrap() = server.credentials().1;
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

/// The second holder acquires the lock after `inspect` showed the first. Both have the same session id, program, host
/// and login.
#[tokio::test]
async fn force_release_spares_holder_that_was_not_shown() {
    let server = server();
    let (one, admin) = (locks(&server), locks(&server));
    let first = one.mutex("m").acquire().await.unwrap();
    let shown = admin.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(shown.len(), 1);
    let session_id = holder(&server, "m");
    first.release().await.unwrap();
    one.close().await;
    until("the session ends", || server.sessions().iter().all(|session| session.id != session_id)).await;
    let other = locks(&server);
    let second = other.mutex("m").acquire().await.unwrap();
    assert_eq!(holder(&server, "m"), session_id);
    assert_eq!(admin.force_release_of("m", Primitive::Mutex, &shown).await.unwrap(), []);
    let shown = admin.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(admin.force_release_of("m", Primitive::Mutex, &shown).await.unwrap().len(), 1);
    with_timeout("the loss is reported", second.lost()).await;
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn force_release_ends_and_returns_exactly_the_shown_holders() {
    let server = server();
    let (one, other, admin) = (locks(&server), locks(&server), locks(&server));
    let first = one.rw_lock("r").read().await.unwrap();
    let _same_session = one.mutex("n").acquire().await.unwrap();
    let shown = admin.inspect("r", Primitive::Read).await.unwrap().holders;
    let second = other.rw_lock("r").read().await.unwrap();
    assert_eq!(admin.force_release_of("r", Primitive::Read, &shown).await.unwrap(), shown);
    with_timeout("the loss is reported", first.lost()).await;
    assert_eq!(server.locks().len(), 1);
    second.ensure_held().unwrap();
}

#[tokio::test]
async fn force_release_spares_a_session_that_was_shown_for_another_primitive() {
    let server = server();
    let [reader, holder, breaker] = [(); 3].map(|()| locks(&server));
    let read = reader.rw_lock("m").read().await.unwrap();
    let first = holder.mutex("m").acquire().await.unwrap();
    let shown = breaker.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(shown.len(), 2, "{shown:?}");
    first.release().await.unwrap();
    let second = reader.mutex("m").acquire().await.unwrap();
    let current = breaker.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert!(current.len() == 2 && current[0].owner == current[1].owner, "one session should hold both: {current:?}");
    assert_eq!(breaker.force_release_of("m", Primitive::Mutex, &shown).await.unwrap(), []);
    second.finish().await.unwrap();
    read.finish().await.unwrap();
}

#[tokio::test]
async fn force_release_spares_other_primitives_of_the_name() {
    let server = server();
    let (one, admin) = (locks(&server), locks(&server));
    let _guards = (one.rw_lock("m").read().await.unwrap(), one.semaphore("m", 2).acquire().await.unwrap());
    assert_eq!(admin.force_release("m", Primitive::Mutex).await.unwrap(), []);
    assert_eq!(server.locks().len(), 2);
}

#[tokio::test]
async fn name_of_32_characters_is_not_confused_with_a_longer_one() {
    let server = server();
    let (one, admin, name) = (locks(&server), locks(&server), "x".repeat(33));
    let _guard = one.mutex(&name).acquire().await.unwrap();
    assert_eq!(admin.inspect(&name[..32], Primitive::Mutex).await.unwrap().holders, []);
    assert_eq!(admin.force_release(&name[..32], Primitive::Mutex).await.unwrap(), []);
}

/// The client has only one session, which both holds the lock and runs the force release.
#[tokio::test]
async fn force_release_works_from_the_holders_only_session() {
    let server = server();
    let mut sessions = pilotman_mssql::SessionOptions::default();
    sessions.max_sessions = 1;
    let (locks, name) = (locks_with(options(&server).sessions(sessions)), "x".repeat(40));
    let guard = locks.mutex(&name).acquire().await.unwrap();
    assert_eq!(locks.force_release(&name, Primitive::Mutex).await.unwrap().len(), 1);
    with_timeout("the loss is reported", guard.lost()).await;
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn readers_and_permits_are_shown_as_such() {
    for (dotnet_rw, view_server_state) in [(false, false), (true, true), (true, false)] {
        let server = server();
        server.permissions(Permissions { view_server_state, ..Permissions::default() });
        let locks = locks_with(options(&server).dotnet_rw(dotnet_rw));
        let _guards = (locks.rw_lock("m").read().await.unwrap(), locks.semaphore("m", 2).acquire().await.unwrap());
        let holders = locks.inspect("m", Primitive::Read).await.unwrap().holders;
        let mut kinds: Vec<_> = holders.iter().map(|holder| holder.primitive).collect();
        kinds.sort_unstable();
        assert_eq!(kinds, [Some("permit"), Some("read")]);
    }
}

/// Each client is new, so it has seen no earlier token. After the restore, the login has only the documented `UPDATE`
/// permission on the sequence.
#[tokio::test]
async fn tokens_of_new_clients_increase_after_a_restore() {
    let server = server();
    let first = token(&locks(&server)).await.unwrap();
    let last = token(&locks(&server)).await.unwrap();
    execute(&server, &format!("ALTER SEQUENCE pilotman_fencing_token RESTART WITH {first} INCREMENT BY 10")).await;
    server.permissions(Permissions { create_sequence: false, ..Permissions::default() });
    // Let the server's clock tick.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    let next = token(&locks(&server)).await.unwrap();
    assert!(next > last, "{next} after {last}");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros();
    assert!(u128::from(next) <= now + 10, "{next} is ahead of the clock");
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn list_shows_each_lock_once_and_names_it_without_the_prefix() {
    let server = server();
    let (locks, other) = (locks_with(options(&server).prefix("app:")), locks(&server));
    let mut guards = vec![other.mutex("foreign").acquire().await.unwrap()];
    for name in ["m".to_owned(), "x".repeat(40), "x".repeat(41)] {
        guards.push(locks.mutex(name).acquire().await.unwrap());
    }
    let listed = locks.list().await.unwrap();
    let mut listed: Vec<_> = listed.iter().map(|lock| (lock.name.as_deref(), lock.holders.len())).collect();
    listed.sort_unstable();
    assert_eq!(listed, [(None, 1), (None, 1), (None, 1), (Some("m"), 1)]);
    drop(guards);
}

#[tokio::test]
async fn doctor_does_not_mistake_an_outage_for_a_missing_permission() {
    let server = server();
    for statement in ["dm_tran_locks", "'CREATE SEQUENCE'", "sys.sequences"] {
        server.fault(statement, Fault::CutBefore);
        assert_eq!(locks(&server).diagnose().await.unwrap_err().kind(), ErrorKind::Unavailable, "{statement}");
    }
}
