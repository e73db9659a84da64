//! Tests inspections, lists and forced releases.

use pilotman_core::{ErrorKind, HoldState, LossReason, Primitive, Release};
use pilotman_postgres::{PostgresKey, Scope};
use pilotman_testkit::servers::postgres::Postgres as Cluster;

use crate::common::{
    Server, TIMEOUT, assert_error, client, locks, ms, options_for_port, session_options, unique, value, within,
};

/// Other primitives with the same name keep their holders.
#[tokio::test(flavor = "multi_thread")]
async fn force_release_spares_other_primitives_with_the_same_name() {
    let (server, name) = (Server::get(), unique("alone"));
    let [one, two, three, breaker] = ["one", "two", "three", "breaker"].map(|name| locks(server.options(name)));
    let mutex = one.mutex(&name).acquire().await.unwrap();
    let write = two.rw_lock(&name).write().await.unwrap();
    let permit = three.semaphore(&name, 2).acquire().await.unwrap();
    let broken = breaker.force_release(&name, Primitive::Write).await.unwrap();
    assert!(broken.len() == 1 && broken[0].primitive == Some("write"), "{broken:?}");
    assert!(broken[0].owner.contains("perhaps for another lock"), "another program may use the same key: {broken:?}");
    within("the loss is reported", TIMEOUT, write.lost()).await;
    for guard in [mutex, permit] {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_spares_a_session_that_was_shown_for_another_primitive() {
    let (server, name) = (Server::get(), unique("other-primitive"));
    let [reader, holder, breaker] = [(); 3].map(|()| locks(server.options("shown")));
    let read = reader.rw_lock(&name).read().await.unwrap();
    let first = holder.mutex(&name).acquire().await.unwrap();
    let shown = breaker.inspect(&name, Primitive::Mutex).await.unwrap().holders;
    assert_eq!(shown.len(), 2, "{shown:?}");
    first.release().await.unwrap();
    let second = reader.mutex(&name).acquire().await.unwrap();
    let now = breaker.inspect(&name, Primitive::Mutex).await.unwrap().holders;
    assert!(now.len() == 2 && now[0].owner == now[1].owner, "one session should hold both: {now:?}");
    assert_eq!(breaker.force_release_of(&name, Primitive::Mutex, &shown).await.unwrap(), []);
    second.finish().await.unwrap();
    read.finish().await.unwrap();
}

/// A forced release reports the other locks that end with the session.
#[tokio::test(flavor = "multi_thread")]
async fn force_release_reports_the_other_locks_of_the_session() {
    let (server, name) = (Server::get(), unique("broken"));
    let (holder, other) = (locks(server.options(&name)), locks(server.options("breaker")));
    let one = holder.mutex(format!("{name}-1")).acquire().await.unwrap();
    let two = holder.mutex(format!("{name}-2")).acquire().await.unwrap();
    let broken = other.force_release(&format!("{name}-1"), Primitive::Mutex).await.unwrap();
    assert_eq!(broken.len(), 1);
    assert!(broken[0].owner.contains("1 other lock that") && broken[0].owner.contains(&name), "{}", broken[0].owner);
    for guard in [one, two] {
        assert_eq!(within("the loss is reported", TIMEOUT, guard.lost()).await, LossReason::SessionEnded);
    }
    let admin = server.admin().await;
    assert_eq!(value(&admin, "select 1").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_force_release_may_have_ended_some_holders() {
    let (server, name) = (Server::get(), unique("mixed"));
    server.admin().await.batch_execute(&format!("create role \"{name}\" login password 'x'")).await.unwrap();
    let unprivileged = || locks(server.options("mixed").user(&name).password("x"));
    let readers = [unprivileged(), locks(server.options("mixed"))];
    let _guards = (readers[0].rw_lock(&name).read().await.unwrap(), readers[1].rw_lock(&name).read().await.unwrap());
    let error = unprivileged().force_release(&name, Primitive::Read).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && !error.has_no_effect(), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_of_a_prepared_transaction_names_the_remedy() {
    let server = Cluster::start(&["max_prepared_transactions=1"]).unwrap();
    let sql = "begin;select pg_advisory_xact_lock(10);prepare transaction 'p'";
    client(server.port()).await.batch_execute(sql).await.unwrap();
    // This name is the key 10 in hexadecimal.
    let (locks, name) = (locks(options_for_port(server.port())), "000000000000000a");
    let shown = locks.inspect(name, Primitive::Mutex).await.unwrap().holders;
    let error = locks.force_release_of(name, Primitive::Mutex, &shown).await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, &["ROLLBACK PREPARED"]);
    let error = locks.force_release(name, Primitive::Mutex).await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, &["ROLLBACK PREPARED"]);
}

/// A failed inspection would abort the transaction of a hold, so an inspection must use another session.
#[tokio::test(flavor = "multi_thread")]
async fn failed_inspection_loses_no_hold() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'x'").await.unwrap();
    let options = || options_for_port(server.port()).user("plain").password("x").scope(Scope::Transaction);
    let (one, two) = (locks(options()), locks(options()));
    let guard = one.mutex("mine").acquire().await.unwrap();
    let PostgresKey::Pair(first, second) = PostgresKey::of_name("other") else { panic!("a short name") };
    value(&admin, &format!("select pg_advisory_lock({first},{second})")).await;
    let error = one.force_release("other", Primitive::Mutex).await.unwrap_err();
    assert!(error.to_string().contains("pg_signal_backend"), "{error}");
    tokio::time::sleep(ms(200)).await;
    assert!(
        two.mutex("mine").try_acquire().await.unwrap().is_none(),
        "it is free, and its guard is {:?}",
        guard.state()
    );
    assert_eq!(guard.state(), HoldState::Held);
}

/// An attempt briefly locks some permits in shared mode, to check whether they are free.
#[tokio::test(flavor = "multi_thread")]
async fn session_that_checks_a_permit_is_not_its_holder() {
    let (server, name) = (Server::get(), unique("checked"));
    let (checker, locks) = (server.admin().await, locks(server.options("checked")));
    let permit = Primitive::Permit(std::num::NonZeroU32::MIN);
    let gate = locks.inspect(&name, permit).await.unwrap().physical;
    // The keys of the permits follow the key of the gate, at which the semaphore's waiters queue.
    value(&checker, &format!("select pg_advisory_lock_shared('{gate}'::int8+2)")).await;
    assert_eq!(locks.inspect(&name, permit).await.unwrap().holders, []);
    assert_eq!(locks.force_release(&name, permit).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_thousand_locks_are_listed() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    value(&admin, "select count(pg_advisory_lock(i)) from generate_series(1,30000) i").await;
    let options = options_for_port(server.port()).sessions(session_options(|options| options.heartbeat = TIMEOUT));
    assert_eq!(within("the list", TIMEOUT, locks(options).list()).await.unwrap().len(), 30_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_stops_at_the_first_refusal() {
    let server = Cluster::start(&[]).unwrap();
    server.sql("create role plain login password 'x'").unwrap();
    let [first, second] = [(); 2].map(|()| locks(options_for_port(server.port())).rw_lock("l"));
    let _guards = (first.read().await.unwrap(), second.read().await.unwrap());
    let breaker = locks(options_for_port(server.port()).user("plain").password("x"));
    let error = breaker.force_release("l", Primitive::Write).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["pg_signal_backend"]);
    assert_eq!(std::fs::read_to_string(server.log()).unwrap().matches("ERROR:").count(), 1);
}
