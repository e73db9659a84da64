//! Session locks beside the lock table, and tenants that share a database.

use pilotman_core::{ErrorKind, LockOptions, Locks, Primitive};
use pilotman_postgres::{Postgres, Scope};
use pilotman_testkit::servers::postgres::Postgres as Server;

use crate::common::*;

fn open(postgres: Postgres) -> Locks {
    let options = LockOptions::default().operation_timeout(TIMEOUT);
    Locks::builder_shared(postgres.into_backend().unwrap()).options(options).build()
}

fn from_url(server: &Server, options: &str) -> Locks {
    open(Postgres::from_url(&format!("{}?{options}", server.url())).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_client_keeps_checking_the_table_until_its_holder_has_gone() {
    let server = Server::start(&[]).unwrap();
    let options = options_for_port(server.port());
    let table = open(options.clone().scope(Scope::Lease));
    let on_table = table.mutex("x").acquire().await.unwrap();
    let _reader = table.rw_lock("catalogue").read().await.unwrap();

    let plain = open(options.clone());
    let assert_refused = |error| assert_error(&error, ErrorKind::Misconfigured, &["lock table", "scope=session"]);
    assert_refused(plain.mutex("x").try_acquire().await.unwrap_err());
    assert_refused(plain.rw_lock("catalogue").write().await.unwrap_err());
    plain.mutex("catalogue").acquire().await.unwrap().finish().await.unwrap();
    assert_refused(plain.mutex("x").acquire().await.unwrap_err());
    let blocking = pilotman_core::blocking::Locks::from(open(options.clone()));
    assert_refused(std::thread::spawn(move || blocking.mutex("x").acquire().unwrap_err()).join().unwrap());

    let chosen = open(options.scope(Scope::Session));
    chosen.mutex("x").try_acquire().await.unwrap().expect("a refused grant is released").finish().await.unwrap();
    on_table.finish().await.unwrap();
    assert!(plain.mutex("x").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn table_that_is_locked_hidden_or_outdated_refuses_nothing() {
    let server = Server::start(&[]).unwrap();
    let options = options_for_port(server.port());
    let table = open(options.clone().scope(Scope::Lease).lock_table("public.live").unwrap());
    let _on_table = table.mutex("x").acquire().await.unwrap();
    // Nobody renews the copy.
    server.sql("create table public.pilotman_lock as table live; create role guest login password 'guest'").unwrap();
    let assert_granted = async |options: Postgres| {
        let locks = open(options);
        locks.mutex("x").try_acquire().await.unwrap().unwrap().finish().await.unwrap();
        locks.diagnose().await.unwrap();
    };

    assert_granted(options.clone().user("guest").password("guest")).await;
    let maintenance = client(server.port()).await;
    maintenance.batch_execute("begin; lock table pilotman_lock").await.unwrap();
    assert_granted(options.clone()).await;
    maintenance.batch_execute("update pilotman_lock set written=written-3600000000; commit").await.unwrap();
    assert_granted(options.clone()).await;
    server.sql("update pilotman_lock set body='no lock'").unwrap();
    assert_granted(options).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_fails_instead_of_skipping_for_another_schema() {
    let server = Server::start(&[]).unwrap();
    let migrate = async |options: &str| {
        from_url(&server, options).mutex("migrate").job().tick("v1").run(async |_| ()).await.map(|run| run.is_skipped())
    };
    assert!(!migrate("options[search_path]=first").await.unwrap());
    let error = migrate("options[search_path]=second").await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["'first'", "prefix="]);
    assert!(migrate("options[search_path]=first").await.unwrap());
    assert!(!migrate("options[search_path]=second&prefix=second:").await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_is_part_of_the_names_of_locks_and_jobs() {
    let server = Server::start(&[]).unwrap();
    let [plain, prefixed] = ["scope=session", "prefix=a:"].map(|options| from_url(&server, options));
    let guard = prefixed.mutex("long enough to be hashed").acquire().await.unwrap();
    assert!(plain.mutex("a:long enough to be hashed").try_acquire().await.unwrap().is_none());
    assert_eq!(prefixed.inspect(guard.name(), Primitive::Mutex).await.unwrap().holders.len(), 1);
    guard.finish().await.unwrap();

    let _guards = [prefixed.mutex("x").acquire().await.unwrap(), plain.mutex("x").acquire().await.unwrap()];
    let mut names: Vec<_> = prefixed.list().await.unwrap().into_iter().map(|lock| lock.name).collect();
    names.sort();
    assert_eq!(names, [None, Some("x".to_owned())]);

    for (locks, job) in [(&plain, "theirs"), (&prefixed, "ours")] {
        assert!(!locks.mutex(job).job().tick("1").run(async |_| ()).await.unwrap().is_skipped());
    }
    assert_eq!(Vec::from_iter(prefixed.jobs().await.unwrap().into_iter().map(|job| job.name)), ["ours"]);
}

#[test]
fn prefix_is_refused_where_it_would_not_work() {
    for options in ["prefix=a:&scope=lease", "prefix=a:&names=exact", "prefix=%C3%A4", "prefix=a%27"] {
        let postgres = Postgres::from_url(&format!("postgres://app@127.0.0.1/shop?{options}")).unwrap();
        assert_error(&postgres.into_backend().unwrap_err(), ErrorKind::Misconfigured, &["prefix"]);
    }
}
