//! Tests logins, rights and a full quota.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::unstable::JobExt;
use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_etcd::Etcd;
use pilotman_testkit::servers::etcd::EtcdCluster;
use tempfile::NamedTempFile;

use crate::common::*;

pub(crate) const PASSWORD: &str = "hunter2";

/// Starts a member on which the user `app` may use only the prefix `/app/`.
pub(crate) fn start_with_login(flags: &[&str]) -> Option<EtcdCluster> {
    let mut cluster = start(1, &[&["--bcrypt-cost=4"], flags].concat())?;
    cluster.require_login("app", PASSWORD, "/app/").unwrap();
    Some(cluster)
}

fn start_with_jwt(lifetime: &str) -> Option<EtcdCluster> {
    let key = NamedTempFile::new().unwrap();
    std::fs::write(&key, "the key that signs tokens").unwrap();
    start_with_login(&[&format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl={lifetime}", key.path().display())])
}

pub(crate) fn open_as_app(cluster: &EtcdCluster, prefix: &str) -> Locks {
    open_url(&format!("etcd://app:{PASSWORD}@127.0.0.1:{}{prefix}", cluster.ports()[0]))
}

#[tokio::test(flavor = "multi_thread")]
async fn role_that_is_limited_to_the_prefix_suffices() {
    let Some(cluster) = start_with_login(&[]) else { return };
    let (locks, others) = (open_as_app(&cluster, "/app"), open_as_app(&cluster, "/app"));
    for primitive in [Primitive::Mutex, Primitive::Write, Primitive::Permit(1.try_into().unwrap())] {
        let holder = take(&locks.lock("a", primitive)).await;
        let waiter = spawn_waiter(&others.lock("a", primitive));
        wait_for_keys(&cluster, "/app/", 2);
        assert_eq!(locks.list().await.unwrap().len(), 1);
        holder.finish().await.unwrap();
        let guard = granted(waiter).await;
        assert_eq!(locks.force_release("a", primitive).await.unwrap().len(), 1);
        assert_eq!(guard.finish().await.unwrap_err().kind(), ErrorKind::Lost);
    }
    run_job(&locks, "job").await.unwrap();
    assert_eq!(locks.jobs().await.unwrap().len(), 1);
    assert!(locks.mutex("job").job().retire().await.unwrap());
    assert_eq!(locks.prune(Duration::ZERO).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_say_what_to_do_and_show_no_password() {
    let Some(cluster) = start_with_login(&[]) else { return };
    let wrong = open_url(&format!("etcd://app:{PASSWORD}x@127.0.0.1:{}/app", cluster.ports()[0]));
    for (locks, word) in [(wrong, "password"), (open(&cluster), "user"), (open_as_app(&cluster, "/other"), "role")] {
        let error = refusal(&locks).await;
        assert_advises(&error, ErrorKind::Misconfigured, word);
        assert!(!format!("{error} {error:?} {locks:?}").contains(PASSWORD), "{error:?}");
        locks.close().await;
    }
    assert_eq!(keys(&cluster, ""), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn login_works_before_and_after_authentication_is_turned_on() {
    let Some(mut cluster) = start(1, &["--bcrypt-cost=4"]) else { return };
    let locks = open_as_app(&cluster, "/app");
    let guard = take(&locks.mutex("a")).await;
    cluster.require_login("app", PASSWORD, "/app/").unwrap();
    guard.finish().await.unwrap();
    take(&locks.mutex("a")).await.finish().await.unwrap();
}

async fn holder_and_waiter_outlive_their_tokens(cluster: &EtcdCluster) {
    let logins = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let [holding, waiting] = logins.clone().map(|logins| {
        let password = move || {
            logins.fetch_add(1, Ordering::SeqCst);
            Ok(PASSWORD.to_owned())
        };
        open_with(Etcd::from_url(&format!("{}/app", cluster.url())).unwrap().login_with("app", password))
    });
    // A token of the default kind expires only while it isn't used, so the renewals must be further apart.
    let lease = Duration::from_secs(12);
    let holder = take(&holding.mutex("a").lease(lease)).await;
    let waiter = spawn_waiter(&waiting.mutex("a").lease(lease));
    let queue = wait_for_keys(cluster, "/app/a/", 2);
    while logins.iter().any(|logins| logins.load(Ordering::SeqCst) < 2) {
        assert!(holder.renewals() < 5, "no token has expired: {logins:?}");
        renewals(&holder, 1).await;
    }
    assert_eq!(keys(cluster, "/app/a/"), queue);
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_and_waiter_outlive_their_json_web_tokens() {
    let Some(cluster) = start_with_jwt("3s") else { return };
    holder_and_waiter_outlive_their_tokens(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the test with JSON web tokens shows nearly the same"]
async fn holder_and_waiter_outlive_their_simple_tokens() {
    let Some(cluster) = start_with_login(&["--auth-token-ttl=2"]) else { return };
    holder_and_waiter_outlive_their_tokens(&cluster).await;
}

/// Any change to users or roles makes etcd refuse all earlier JSON web tokens.
#[tokio::test(flavor = "multi_thread")]
async fn new_user_does_not_disturb_a_holder() {
    let Some(cluster) = start_with_jwt("1h") else { return };
    let locks = open_as_app(&cluster, "/app");
    let guard = take(&locks.mutex("a")).await;
    run(&cluster, &["user", "add", "second:secret"]);
    guard.finish().await.unwrap();
    run(&cluster, &["user", "add", "third:secret"]);
    take(&locks.mutex("a")).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn full_quota_refuses_new_locks_but_not_renewals_and_releases() {
    let Some(cluster) = start(1, &[SMALL_QUOTA]) else { return };
    let locks = open(&cluster);
    let guard = take(&locks.mutex("a").lease(SHORT_LEASE)).await;
    fill_quota(&cluster);

    assert_advises(&refusal(&locks).await, ErrorKind::Unavailable, "alarm disarm");
    renewals(&guard, 1).await;
    guard.finish().await.unwrap();
    assert_eq!(keys(&cluster, "/app/"), [""; 0]);
}
