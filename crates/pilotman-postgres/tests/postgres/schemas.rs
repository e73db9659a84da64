//! Tests the names of tables and sequences that have no schema.

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Locks, Primitive, Result};
use pilotman_testkit::servers::postgres::{DATABASE, Postgres as Cluster};

use crate::common::{assert_error, ms, unique};
use crate::urls::{lock_once, open};

/// Each option that names an object, with a scope that uses it.
const OPTIONS: [(&str, &str); 5] = [
    ("lease", "lock-table"),
    ("session", "record-table"),
    ("transaction", "record-table"),
    ("session", "token-sequence"),
    ("transaction", "token-sequence"),
];

/// Starts a server on which `ada` and `bob` have a schema each, and `eve` has none.
fn start_server() -> Cluster {
    let server = Cluster::start(&[]).unwrap();
    for role in ["ada", "bob", "eve"] {
        server.sql(&format!("create role {role} login superuser password 'x'")).unwrap();
    }
    server.sql("create schema authorization ada;create schema authorization bob").unwrap();
    server
}

fn open_as(server: &Cluster, role: &str, options: &str) -> Locks {
    open(&format!("postgres://{role}:x@127.0.0.1:{}/{DATABASE}?{options}", server.port()))
}

/// A job needs a lock, a token and a record.
async fn run_job(locks: &Locks) -> Result<()> {
    locks.mutex(unique("job")).job().at_least(ms(1)).run(async |_| ()).await.map(drop)
}

async fn problems(locks: &Locks) -> Vec<String> {
    let findings = locks.diagnose().await.unwrap();
    findings.iter().filter(|found| found.severity == Severity::Problem).map(ToString::to_string).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn name_that_leads_outside_public_is_refused() {
    let server = start_server();
    for (nth, (scope, option)) in OPTIONS.into_iter().enumerate() {
        let locks = || open_as(&server, "ada", &format!("scope={scope}&{option}=own{nth}"));
        let way_out = format!("{option}=ada.own{nth}");
        assert_error(&run_job(&locks()).await.unwrap_err(), ErrorKind::Misconfigured, &[&way_out]);
        let created = server.sql(&format!("select count(*) from pg_class where relname='own{nth}'")).unwrap();
        assert_eq!(created.trim(), "0", "{option}");

        run_job(&open_as(&server, "ada", &format!("scope={scope}&{way_out}"))).await.unwrap();
        let refused = locks();
        assert_error(&run_job(&refused).await.unwrap_err(), ErrorKind::Misconfigured, &[&way_out]);
        let error = refused.election("leader").campaign("ada").await.map(drop).unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &[&way_out]);
        assert_eq!(lock_once(&refused).await.is_ok(), scope != "lease", "plain locks need only the lock table");
        let problems = problems(&refused).await;
        assert!(matches!(&problems[..], [problem] if problem.contains(&way_out)), "{option}: {problems:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_administration_works_on_a_table_outside_public() {
    let server = start_server();
    let _guard = open_as(&server, "ada", "scope=lease&lock-table=ada.locks").mutex("m").acquire().await.unwrap();
    let locks = open_as(&server, "ada", "scope=lease&lock-table=locks");
    assert_eq!(locks.inspect("m", Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(locks.list().await.unwrap().len(), 1);
    assert_eq!(locks.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_name_leads_to_public_or_follows_the_url() {
    let server = start_server();
    for (nth, (scope, option)) in OPTIONS.into_iter().enumerate() {
        let options = format!("scope={scope}&{option}=own{nth}");
        // Once the object is in `public`, a role with a schema finds it there too.
        for locks in [
            open_as(&server, "eve", &options),
            open_as(&server, "ada", &options),
            open_as(&server, "ada", &format!("{options}&options[search_path]=bob")),
            open_as(&server, "ada", &format!("{options}&options=--search-path%3Dada")),
        ] {
            run_job(&locks).await.unwrap();
            assert_eq!(problems(&locks).await, [""; 0], "{options}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_tenants_have_a_table_each() {
    let server = start_server();
    let by_path = |tenant| open_as(&server, "eve", &format!("scope=lease&lock-table=t&options[search_path]={tenant}"));
    let by_name = |tenant| open_as(&server, tenant, &format!("scope=lease&lock-table={tenant}.t"));
    let mut guards = Vec::new();
    for tenant in ["ada", "bob"] {
        guards.push(by_path(tenant).mutex("m").try_acquire().await.unwrap().expect("each tenant has its own lock"));
        assert!(by_name(tenant).mutex("m").try_acquire().await.unwrap().is_none());
    }
}
