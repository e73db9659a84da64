//! Tests `etcds://`.

use std::path::Path;

use pilotman_core::{ErrorKind, Locks};
use pilotman_etcd::Etcd;
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::etcd::EtcdCluster;
use pilotman_testkit::servers::is_skipped;

use crate::common::*;

fn start_tls(requires_client_certificate: bool) -> Option<(EtcdCluster, Certificates)> {
    let cluster = (!is_skipped("etcd")).then(|| EtcdCluster::start_tls(requires_client_certificate).unwrap())?;
    let files = cluster.certificates().unwrap().clone();
    Some((cluster, files))
}

fn open_tls(cluster: &EtcdCluster, authority: &Path, more: &str) -> Locks {
    open_url(&format!("etcds://127.0.0.1:{}/app?ca-file={}{more}", cluster.ports()[0], authority.display()))
}

fn client_certificate(files: &Certificates) -> String {
    format!("&cert-file={}&key-file={}", files.client.display(), files.client_key.display())
}

/// etcd serves TLS with another HTTP/2 server than plain connections, so this uses the streams too.
async fn hand_over(cluster: &EtcdCluster, from: &Locks, to: &Locks) {
    let holder = take(&from.mutex("a").lease(SHORT_LEASE)).await;
    let waiter = spawn_waiter(&to.mutex("a"));
    wait_for_keys(cluster, "/app/a/", 2);
    renewals(&holder, 1).await;
    holder.finish().await.unwrap();
    granted(waiter).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_must_have_a_certificate_for_its_name_from_the_authority() {
    let Some((cluster, files)) = start_tls(false) else { return };
    for options in ["", "&server-name=localhost"] {
        take(&open_tls(&cluster, &files.ca, options).mutex("a")).await.finish().await.unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let strangers = Certificates::make(directory.path()).unwrap();
    for locks in [open_tls(&cluster, &strangers.ca, ""), open(&cluster)] {
        assert_advises(&refusal(&locks).await, ErrorKind::Misconfigured, "ca-file");
    }
    let misnamed = open_tls(&cluster, &files.ca, "&server-name=other.invalid");
    assert_advises(&refusal(&misnamed).await, ErrorKind::Misconfigured, "server-name");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_comes_from_the_url_or_a_function() {
    let Some((cluster, files)) = start_tls(true) else { return };
    let by_url = open_tls(&cluster, &files.ca, &client_certificate(&files));
    let [ca, certificate, key] = [files.ca, files.client, files.client_key].map(|file| std::fs::read(file).unwrap());
    let typed = Etcd::hosts([format!("127.0.0.1:{}", cluster.ports()[0])]).unwrap().prefix("/app/").tls();
    let typed = typed.ca_from(move || Ok(ca.clone()));
    let typed = typed.client_certificate_from(move || Ok((certificate.clone(), key.clone())));
    hand_over(&cluster, &by_url, &open_with(typed)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_or_foreign_client_certificate_is_named() {
    let Some((cluster, files)) = start_tls(true) else { return };
    let directory = tempfile::tempdir().unwrap();
    let strangers = Certificates::make(directory.path()).unwrap();
    for options in [String::new(), client_certificate(&strangers)] {
        let error = refusal(&open_tls(&cluster, &files.ca, &options)).await;
        assert_advises(&error, ErrorKind::Misconfigured, "cert-file");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_scheme_is_named() {
    let (Some((secure, files)), Some(plain)) = (start_tls(false), start(1, &[])) else { return };
    let without_tls = refusal(&open_url(&format!("etcd://127.0.0.1:{}", secure.ports()[0]))).await;
    let with_tls = refusal(&open_tls(&plain, &files.ca, "")).await;
    for (error, scheme) in [(without_tls, "etcds://"), (with_tls, "etcd://")] {
        assert!(error.advice().is_some_and(|advice| advice.contains(scheme)), "{error}");
    }
}
