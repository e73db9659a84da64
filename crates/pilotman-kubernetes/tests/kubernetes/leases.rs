//! Tests what a Lease contains, and how the backend treats the writes of other programs.

use std::time::Duration;

use pilotman_core::{Primitive, Release};
use serde_json::json;
use tokio::time::timeout;

use crate::common::*;

const LEASE: Duration = Duration::from_secs(9);
const LONG_AGO: &str = "2001-01-01T00:00:00.000000Z";

#[tokio::test]
async fn mutex_is_a_plain_lease_that_keeps_foreign_metadata() {
    let Some(namespace) = Namespace::new() else { return };
    let metadata = json!({ "name": "my-app", "labels": { "team": "a" }, "annotations": { "note": "b" } });
    namespace.create(metadata, json!({ "leaseTransitions": 6 }));
    let guard = namespace.locks().mutex("my-app").lease(Duration::from_millis(20_500)).acquire().await.unwrap();
    let lease = namespace.lease("my-app");
    let (metadata, spec) = (&lease["metadata"], &lease["spec"]);
    assert!(spec["holderIdentity"].as_str().unwrap().starts_with(&format!("pid {} ", std::process::id())), "{lease}");
    assert_eq!([&spec["leaseDurationSeconds"], &spec["leaseTransitions"]], [21, 7]);
    assert_eq!([&metadata["labels"]["team"], &metadata["annotations"]["note"]], ["a", "b"]);
    guard.finish().await.unwrap();
    assert_eq!(namespace.lease("my-app")["spec"]["holderIdentity"], "");
}

#[tokio::test]
async fn each_renewal_writes_a_later_second() {
    let Some(namespace) = Namespace::new() else { return };
    let _guard = namespace.locks().mutex("a").lease(LEASE).acquire().await.unwrap();
    // From now on, the holder's clock never leaves the last second that was written.
    const FUTURE: &str = "2200-01-01T00:00:00.000000Z";
    namespace.edit("a", |lease| lease["spec"]["renewTime"] = FUTURE.into());
    until("a renewal", async || namespace.lease("a")["spec"]["renewTime"] != FUTURE).await;
    let renewed = namespace.lease("a")["spec"]["renewTime"].as_str().unwrap().to_owned();
    assert!(renewed.as_str() >= "2200-01-01T00:00:01", "{renewed}");
}

#[tokio::test]
async fn renewal_does_not_recreate_a_deleted_lease() {
    let Some(namespace) = Namespace::new() else { return };
    let guard = namespace.locks().mutex("a").lease(LEASE).acquire().await.unwrap();
    assert_eq!(namespace.request("DELETE", "a", "").0, 200);
    timeout(TEST_TIMEOUT, guard.lost()).await.unwrap();
    assert_eq!(namespace.request("GET", "a", "").0, 404);
}

#[tokio::test]
async fn hold_survives_the_release_of_a_paused_client_go_leader() {
    let Some(namespace) = Namespace::new() else { return };
    let guard = namespace.locks().mutex("a").lease(LEASE).acquire().await.unwrap();
    namespace.edit("a", |lease| lease["spec"] = json!({ "holderIdentity": "", "leaseDurationSeconds": 1 }));
    assert!(namespace.locks().mutex("a").try_acquire().await.unwrap().is_none());
    until("a renewal shows the holder again", async || namespace.lease("a")["spec"]["holderIdentity"] != "").await;
    assert_eq!(namespace.lease("a")["spec"]["leaseDurationSeconds"], LEASE.as_secs());
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn takeover_by_another_program_ends_the_hold_and_is_left_alone() {
    let Some(namespace) = Namespace::new() else { return };
    let guard = namespace.locks().mutex("a").lease(LEASE).acquire().await.unwrap();
    let spec = json!({ "holderIdentity": "go-1", "leaseDurationSeconds": 600 });
    namespace.edit("a", |lease| lease["spec"] = spec.clone());
    timeout(TEST_TIMEOUT, guard.lost()).await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(namespace.lease("a")["spec"], spec);
}

#[tokio::test]
async fn late_release_spares_the_hold_of_another_program() {
    let Some(namespace) = Namespace::new() else { return };
    let locks = pilotman_testkit::locks!(namespace.options().into_backend().unwrap());
    let guard = locks.mutex("a").lease(Duration::from_secs(600)).acquire().await.unwrap();
    let spec = json!({ "holderIdentity": "go-1", "leaseDurationSeconds": 600 });
    namespace.edit("a", |lease| lease["spec"] = spec.clone());
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
    assert_eq!(namespace.lease("a")["spec"], spec);
}

#[tokio::test]
async fn hold_keeps_others_out_after_its_annotation_is_removed() {
    let Some(namespace) = Namespace::new() else { return };
    let [holder, rival] = [(); 2].map(|()| pilotman_testkit::locks!(namespace.options().into_backend().unwrap()));
    let _guard = holder.mutex("a").lease(Duration::from_secs(600)).acquire().await.unwrap();
    namespace.edit("a", |lease| lease["metadata"]["annotations"] = json!({}));
    assert!(rival.mutex("a").try_acquire().await.unwrap().is_none(), "two holders");
}

#[tokio::test]
async fn only_the_servers_time_ends_a_foreign_hold() {
    let Some(namespace) = Namespace::new() else { return };
    for (name, seconds, renewed) in [("live", 600, LONG_AGO), ("dead", 1, "2200-01-01T00:00:00.000000Z")] {
        let spec = json!({ "holderIdentity": "go-1", "leaseDurationSeconds": seconds, "renewTime": renewed });
        namespace.create(json!({ "name": name }), spec);
    }
    // A new client has not watched the hold, so only the server's times can tell it that the hold is over.
    until("a takeover", async || namespace.locks().mutex("dead").try_acquire().await.unwrap().is_some()).await;
    let locks = namespace.locks();
    assert!(locks.mutex("live").try_acquire().await.unwrap().is_none());
    assert_eq!(locks.inspect("live", Primitive::Mutex).await.unwrap().holders[0].owner, "go-1");
}

#[tokio::test]
async fn leases_of_other_programs_are_not_listed_or_pruned() {
    let Some(namespace) = Namespace::new() else { return };
    namespace.create(json!({ "name": "theirs" }), json!({ "holderIdentity": "" }));
    let locks = namespace.locks();
    locks.mutex("ours").acquire().await.unwrap().finish().await.unwrap();
    assert_eq!(locks.list().await.unwrap().iter().map(|lock| &*lock.physical).collect::<Vec<_>>(), ["ours"]);
    until("a prune", async || !locks.prune(Duration::ZERO).await.unwrap().is_empty()).await;
    assert_eq!(["ours", "theirs"].map(|name| namespace.request("GET", name, "").0), [404, 200]);
}
