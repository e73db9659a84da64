//! Tests primaries that become read-only, in a switchover or for another reason.

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{ErrorKind, HoldState, LockOptions, Locks, Primitive, Waiver};
use pilotman_postgres::Postgres;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD, PgBouncer, Pooling, Postgres as Cluster};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::common::{TIMEOUT, assert_error, eventually, locks, ms, options_for_port, session_options, within};

pub(crate) const SCOPES: [&str; 3] = ["scope=session", "scope=transaction", "scope=lease"];
/// The two ways to make a primary read-only. Open sessions adopt only the first.
const TARGETS: [&str; 2] = ["system", "database postgres"];

pub(crate) fn open(ports: &[u16], query: &str) -> Locks {
    open_with(ports, query, LockOptions::default().operation_timeout(TIMEOUT))
}

pub(crate) fn open_with(ports: &[u16], query: &str, options: LockOptions) -> Locks {
    open_as(LOCKER, ports, query, options)
}

/// Creates a role that is no superuser, and returns a function that opens its clients.
pub(crate) fn limited_role(server: &Cluster) -> impl Fn(&[u16], &str) -> Locks + use<> {
    server
        .sql(&format!("create role limited login password '{PASSWORD}';grant all on schema public to limited"))
        .unwrap();
    |ports, query| open_as("limited", ports, query, LockOptions::default().operation_timeout(TIMEOUT))
}

fn open_as(role: &str, ports: &[u16], query: &str, options: LockOptions) -> Locks {
    let hosts = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    let postgres = Postgres::from_url(&format!("postgres://{role}:{PASSWORD}@{hosts}/{DATABASE}?{query}")).unwrap();
    Locks::builder_shared(postgres.into_backend().unwrap()).options(options).build()
}

/// Changes the default of `target`, such as `system` or `role app`.
pub(crate) async fn set_read_only(server: &Cluster, target: &str, is_on: bool) {
    let value = if is_on { "on" } else { "off" };
    let change = format!("alter {target} set default_transaction_read_only={value}");
    if target == "system" {
        server.sql(&change).unwrap();
        server.sql("select pg_reload_conf()").unwrap();
    } else {
        server.sql(&format!("begin read write;{change};commit")).unwrap();
    }
    eventually("it applies", || async { server.sql("show transaction_read_only").unwrap().trim() == value }).await;
    // A client relies on its last check for 50 ms.
    sleep(ms(60)).await;
}

/// Makes the primary read-only, and promotes its standby once that has caught up. No session is ended.
async fn switch_over(old: &Cluster, new: &Cluster, target: &str) {
    set_read_only(old, target, true).await;
    let end = old.sql("select pg_current_wal_flush_lsn()").unwrap();
    let has_caught_up = format!("select pg_last_wal_replay_lsn()>='{}'", end.trim());
    eventually("the standby has caught up", || async { new.sql(&has_caught_up).unwrap().trim() == "t" }).await;
    new.sql("select pg_promote()").unwrap();
    set_read_only(new, target, false).await;
}

pub(crate) async fn take_and_release(client: &Locks, name: &str) {
    client.mutex(name).try_acquire().await.unwrap().expect("it is free").finish().await.unwrap();
}

async fn assert_grants_nothing(client: &Locks) {
    let attempts = [
        client.mutex("m").try_acquire().await.map(drop),
        client.mutex("m").acquire().await.map(drop),
        client.mutex("m").fenced().unwrap().try_acquire().await.map(drop),
        client.semaphore("s", 2).try_acquire().await.map(drop),
        client.lock("r", Primitive::Read).try_acquire().await.map(drop),
    ];
    for attempt in attempts {
        assert_error(&attempt.unwrap_err(), ErrorKind::Unavailable, &["is read-only"]);
    }
}

fn count_advisory_locks(server: &Cluster, condition: &str) -> u32 {
    let sql = format!("select count(*) from pg_locks where locktype='advisory' and {condition}");
    server.sql(&sql).unwrap().trim().parse().unwrap()
}

async fn finding(client: &Locks) -> Option<Finding> {
    client.diagnose().await.unwrap().into_iter().find(|finding| finding.about == "read-only")
}

#[tokio::test(flavor = "multi_thread")]
async fn old_primary_grants_nothing_to_connected_and_new_clients() {
    for target in TARGETS {
        let old = Cluster::start(&[]).unwrap();
        let new = old.standby(&[]).unwrap();
        let connected = SCOPES.map(|scope| open(&[old.port()], scope));
        for client in &connected {
            take_and_release(client, "m").await;
        }
        switch_over(&old, &new, target).await;
        for (client, scope) in connected.iter().zip(SCOPES) {
            assert_grants_nothing(client).await;
            assert_grants_nothing(&open(&[old.port()], scope)).await;
        }
        assert_eq!(count_advisory_locks(&old, "true"), 0, "{target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_primary_behind_a_pooler_grants_nothing() {
    for (pooling, query) in [(Pooling::Transaction, "scope=transaction"), (Pooling::Session, "pooler=session")] {
        let server = Cluster::start(&[]).unwrap();
        let pooler = PgBouncer::start(pooling, &server).unwrap();
        let connected = open(&[pooler.port()], query);
        take_and_release(&connected, "m").await;
        set_read_only(&server, "system", true).await;
        assert_grants_nothing(&connected).await;
        assert_grants_nothing(&open(&[pooler.port()], query)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_host_list_move_to_the_new_primary() {
    let old = Cluster::start(&[]).unwrap();
    let new = old.standby(&[]).unwrap();
    let ports = [old.port(), new.port()];
    let connected = SCOPES.map(|scope| open(&ports, scope));
    for client in &connected {
        take_and_release(client, "m").await;
    }
    switch_over(&old, &new, "system").await;
    for (client, scope) in connected.iter().zip(SCOPES) {
        let guard = open(&[new.port()], scope).mutex("m").acquire().await.unwrap();
        for client in [client, &open(&ports, scope)] {
            let attempt = client.mutex("m").retry_unreachable().acquire_timeout(ms(300)).await;
            assert!(attempt.is_err(), "{scope}: the lock has two holders");
        }
        guard.finish().await.unwrap();
        client.mutex("m").acquire().await.unwrap().finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_releases_the_grant_of_the_old_primary_and_queues_on_the_new_one() {
    for (target, primitive) in [(TARGETS[0], Primitive::Mutex), (TARGETS[1], Primitive::Permit(1.try_into().unwrap()))]
    {
        let old = Cluster::start(&[]).unwrap();
        let new = old.standby(&[]).unwrap();
        let address = Proxy::in_front_of(old.port()).unwrap();
        let old_guard = open(&[old.port()], "").lock("m", primitive).acquire().await.unwrap();
        let held = count_advisory_locks(&old, "true");
        let lock = open(&[address.port()], "").lock("m", primitive);
        let waiter = tokio::spawn(async move { lock.acquire().await });
        eventually("it waits", || async { count_advisory_locks(&old, "true") > held }).await;
        switch_over(&old, &new, target).await;
        let new_guard = open(&[new.port()], "").lock("m", primitive).acquire().await.unwrap();

        old_guard.release().await.unwrap();
        let has_answered = || async { waiter.is_finished() || count_advisory_locks(&old, "true") == 0 };
        eventually("the old primary has answered", has_answered).await;
        address.redirect(new.port());
        let has_moved = || async { waiter.is_finished() || count_advisory_locks(&new, "true") > held };
        eventually("it waits again", has_moved).await;
        assert!(!waiter.is_finished(), "{:?}", waiter.await);
        new_guard.release().await.unwrap();
        within("it gets the lock", TIMEOUT, waiter).await.unwrap().unwrap().finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn candidate_reaches_the_new_primary_although_its_address_moves_late() {
    let [old, new] = [(); 2].map(|()| Cluster::start(&[]).unwrap());
    let address = Proxy::in_front_of(old.port()).unwrap();
    set_read_only(&old, "system", true).await;
    let client = locks(options_for_port(address.port()));

    let candidate = tokio::spawn(async move { client.mutex("m").retry_unreachable().acquire().await });
    sleep(ms(1000)).await;
    address.redirect(new.port());
    let _guard = within("it gets the lock", TIMEOUT, candidate).await.unwrap().unwrap();
    assert!(locks(options_for_port(new.port())).mutex("m").try_acquire().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_follow_their_address_to_the_new_primary() {
    let [old, new] = [(); 2].map(|()| Cluster::start(&[]).unwrap());
    let address = Proxy::in_front_of(old.port()).unwrap();
    let [early, late] = [(); 2].map(|()| open(&[address.port()], "heartbeat=1s"));
    early.check().await.unwrap();
    set_read_only(&old, "system", true).await;
    late.check().await.unwrap();
    let _guard = open(&[new.port()], "").mutex("m").acquire().await.unwrap();
    address.redirect(new.port());
    for reader in [early, late] {
        let sees_holder =
            || async { reader.inspect("m", Primitive::Mutex).await.is_ok_and(|lock| !lock.holders.is_empty()) };
        eventually("it sees the new holder", sees_holder).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn job_records_its_end_only_once_the_server_is_writable() {
    for (target, scope) in [(TARGETS[0], SCOPES[0]), (TARGETS[0], SCOPES[1]), (TARGETS[1], SCOPES[0])] {
        let server = Cluster::start(&[]).unwrap();
        let records = || server.sql("select revision,value from pilotman_record").unwrap();
        let (work_ended, after_work) = oneshot::channel();
        let job = open(&[server.port()], scope).mutex("job").job().at_least(ms(1));
        let work = async |_| {
            set_read_only(&server, target, true).await;
            work_ended.send(records()).unwrap();
        };
        let operator = async {
            let started = after_work.await.unwrap();
            sleep(ms(500)).await;
            assert_eq!(records(), started, "{target}, {scope}");
            set_read_only(&server, target, false).await;
            started
        };
        let (run, started) = tokio::join!(job.run(work), operator);
        assert!(!run.unwrap().is_skipped());
        assert_ne!(records(), started, "{target}, {scope}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_reports_its_loss_once_its_address_leads_to_the_new_primary() {
    for target in TARGETS {
        let old = Cluster::start(&[]).unwrap();
        let new = old.standby(&[]).unwrap();
        let address = Proxy::in_front_of(old.port()).unwrap();
        let mut guards = Vec::new();
        for scope in &SCOPES[..2] {
            let client = open(&[address.port()], &format!("{scope}&heartbeat=2s"));
            guards.push(client.mutex(*scope).acquire().await.unwrap());
        }
        switch_over(&old, &new, target).await;
        address.redirect(new.port());
        for guard in guards {
            within("the loss is reported", TIMEOUT, guard.lost()).await;
        }
    }
}

/// Managed servers become read-only when their disks are full.
#[tokio::test(flavor = "multi_thread")]
async fn healthy_holders_outlast_a_read_only_server_that_has_no_successor() {
    let server = Cluster::start(&[]).unwrap();
    let standby = server.standby(&[]).unwrap();
    let [sessions, transactions] =
        [Pooling::Session, Pooling::Transaction].map(|pooling| PgBouncer::start(pooling, &server).unwrap());
    let mut holders = Vec::new();
    for (ports, query) in [
        (&[server.port()][..], "scope=session"),
        (&[standby.port(), server.port()], "scope=transaction"),
        (&[sessions.port()], "pooler=session"),
        (&[transactions.port()], "scope=transaction"),
        (&[server.port()], "scope=lease"),
    ] {
        let client = open(ports, &format!("{query}{}", if query == SCOPES[2] { "" } else { "&heartbeat=2s" }));
        holders.push((client.mutex(format!("m{}", holders.len())).acquire().await.unwrap(), client));
    }
    // The second pause lets each holder log in to the server after it has become writable again.
    for is_on in [true, false] {
        set_read_only(&server, "system", is_on).await;
        sleep(ms(3000)).await;
    }
    for (guard, client) in holders {
        assert_eq!(guard.state(), HoldState::Held, "{}", guard.name());
        take_and_release(&client, "other").await;
        guard.finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_waits_and_jobs_may_begin_in_three_seconds_of_read_only_in_real_time() {
    let server = Cluster::start(&[]).unwrap();
    set_read_only(&server, "system", true).await;
    let mut calls = JoinSet::new();
    for scope in SCOPES {
        let lock = open(&[server.port()], scope).mutex(format!("lock {scope}"));
        calls.spawn(async move { lock.acquire().await?.finish().await });
        let job = open(&[server.port()], scope).mutex(format!("job {scope}")).job().at_least(ms(1));
        calls.spawn(async move { job.run(async |_| ()).await.map(|run| assert!(!run.is_skipped())) });
    }
    sleep(ms(3000)).await;
    assert!(calls.try_join_next().is_none(), "a call has ended on the read-only server");
    set_read_only(&server, "system", false).await;
    for result in calls.join_all().await {
        result.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_operator_inspects_and_breaks_locks_on_a_read_only_server() {
    let server = Cluster::start(&[]).unwrap();
    let standby = server.standby(&[]).unwrap();
    let guard = open(&[server.port()], "").mutex("m").acquire().await.unwrap();
    set_read_only(&server, "system", true).await;
    let operator = open(&[standby.port(), server.port()], "");
    assert_eq!(operator.inspect("m", Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(operator.list().await.unwrap().len(), 1);
    assert_eq!(operator.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    within("the loss is reported", TIMEOUT, guard.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_role_or_url_may_have_a_setting_of_its_own() {
    let server = Cluster::start(&[]).unwrap();
    let run_job = async |client: Locks| {
        assert_eq!(finding(&client).await, None);
        client.mutex("job").job().at_least(ms(1)).run(async |_| ()).await.map(drop).unwrap();
        client.mutex("m").fenced().unwrap().acquire().await.unwrap().finish().await.unwrap();
    };
    let options = || options_for_port(server.port());
    run_job(locks(options().options("-c default_transaction_read_only=on"))).await;
    set_read_only(&server, &format!("role {LOCKER} in database {DATABASE}"), true).await;
    run_job(locks(options())).await;
    run_job(open(&[server.port()], "scope=transaction")).await;

    // Some databases are read-only except for the application's role.
    server
        .sql(&format!("begin read write;alter database {DATABASE} set default_transaction_read_only=on;commit"))
        .unwrap();
    set_read_only(&server, &format!("role {LOCKER} in database {DATABASE}"), false).await;
    for scope in SCOPES {
        run_job(open(&[server.port()], scope)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_role_needs_no_right_to_the_catalogs_of_settings() {
    let server = Cluster::start(&[]).unwrap();
    let open = limited_role(&server);
    server.sql("revoke select on pg_db_role_setting from public").unwrap();
    for scope in SCOPES {
        let client = open(&[server.port()], scope);
        client.mutex("job").job().at_least(ms(1)).run(async |_| sleep(ms(60)).await).await.map(drop).unwrap();
        take_and_release(&client, "m").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_shows_the_refusal_and_both_ways_out_work() {
    let server = Cluster::start(&[]).unwrap();
    let standby = server.standby(&[]).unwrap();
    set_read_only(&server, "system", true).await;
    let refused = open(&[server.port()], "");
    let error = refused.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["allow=read-only"]);
    let problem = finding(&refused).await.unwrap();
    assert_eq!((problem.severity, problem.advice.as_deref()), (Severity::Problem, error.advice()));

    let mut waived = LockOptions::default().operation_timeout(TIMEOUT);
    waived.allow.insert(Waiver::ReadOnly);
    for scope in SCOPES {
        let by_option = open(&[server.port()], &format!("{scope}&options=-c%20default_transaction_read_only%3Doff"));
        for client in [open_with(&[standby.port(), server.port()], scope, waived.clone()), by_option] {
            client.mutex("job").job().at_least(ms(1)).run(async |_| ()).await.map(drop).unwrap();
            assert_eq!(finding(&client).await, None);
        }
        let error = open_with(&[standby.port()], scope, waived.clone()).mutex("m").try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_client_ends_its_silent_session_on_a_read_only_primary() {
    let server = Cluster::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let client =
        locks(options_for_port(proxy.port()).sessions(session_options(|options| options.heartbeat = ms(2000))));
    let _guard = client.mutex("m").acquire().await.unwrap();
    set_read_only(&server, "system", true).await;
    proxy.stall_existing();
    eventually("the lock is free", || async { count_advisory_locks(&server, "true") == 0 }).await;
}
