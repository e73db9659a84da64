//! Tests a container that also has locks of the other kind, archived blobs or snapshots.

use std::time::Duration;

use pilotman_azure::azure_core::http::RequestContent;
use pilotman_azure::azure_storage_blob::models::AccessTier;
use pilotman_core::Locks;
use pilotman_core::backend::Severity;
use pilotman_core::unstable::LocksExt;

use crate::common::{azurite, key_options, locks_with, new_container, wait_until};
use crate::records::{job_runs, run_brief_job};

async fn warns_of_other_kind(locks: &Locks) -> bool {
    let findings = locks.diagnose().await.unwrap();
    findings.iter().any(|finding| finding.about == "locking" && finding.severity == Severity::Warning)
}

#[tokio::test]
async fn doctor_warns_of_the_other_kind_of_locking() {
    let endpoint = azurite();
    for uses_etags in [false, true] {
        let (container, name) = new_container(&endpoint, "kinds").await;
        let open =
            |prefix, etags| locks_with(key_options(&endpoint, &name).prefix(prefix).unwrap().etag_locking(etags));
        let own = open("app/", uses_etags);
        assert!(job_runs(&own, "a").await);
        assert!(job_runs(&open("elsewhere/", !uses_etags), "a").await);
        container.blob_client("app/data").upload(RequestContent::from(Vec::from("data")), None).await.unwrap();
        assert!(!warns_of_other_kind(&own).await, "ETags: {uses_etags}");

        assert!(job_runs(&open("app/", !uses_etags), "a").await);
        assert!(warns_of_other_kind(&own).await, "ETags: {uses_etags}");
    }
}

#[tokio::test]
async fn listings_skip_an_archived_blob() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "archived").await;
    let locks = locks_with(key_options(&endpoint, &name).etag_locking(true));
    assert!(job_runs(&locks, "a").await && job_runs(&locks, "b").await);
    container.blob_client("pilotman-etag/mutex/a.json").set_tier(AccessTier::Archive, None).await.unwrap();

    assert_eq!(locks.list().await.unwrap().len(), 1);
    assert_eq!(Vec::from_iter(locks.jobs().await.unwrap().into_iter().map(|job| job.name)), ["b"]);
    let warnings = locks.warnings();
    assert!(matches!(&warnings[..], [only] if only.what.contains("a.json', which is archived")), "{warnings:?}");
    assert!(locks.mutex("a").try_acquire().await.is_err(), "an unreadable lock must not count as free");
}

#[tokio::test]
async fn prune_skips_a_blob_with_a_snapshot() {
    let endpoint = azurite();
    for (uses_etags, pattern) in [(true, "pilotman-etag/mutex/NAME.json"), (false, "NAME.pm-job")] {
        let (container, name) = new_container(&endpoint, "snapshot").await;
        let locks = locks_with(key_options(&endpoint, &name).etag_locking(uses_etags));
        let blob = |job| container.blob_client(&pattern.replace("NAME", job));
        run_brief_job(&locks, "a").await;
        blob("a").create_snapshot(None).await.unwrap();
        run_brief_job(&locks, "b").await;

        wait_until("the younger blob is pruned", async || {
            let pruned = locks.prune(Duration::ZERO).await.unwrap();
            assert!(pruned.iter().all(|leftover| leftover.physical != pattern.replace("NAME", "a")), "{pruned:?}");
            !blob("b").exists().await.unwrap()
        })
        .await;
        assert!(locks.prune(Duration::ZERO).await.unwrap().is_empty());
        assert!(blob("a").exists().await.unwrap());
        let warnings = locks.warnings();
        assert!(matches!(&warnings[..], [only] if only.what.contains("has a snapshot")), "{warnings:?}");
    }
}
