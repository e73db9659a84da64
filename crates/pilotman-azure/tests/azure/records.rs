//! Tests where the records of jobs are stored.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use pilotman_core::Locks;

use crate::common::{azurite, key_options, locks_with, new_container};

/// Starts a job that runs at most once an hour, and returns whether it ran.
pub(crate) async fn job_runs(locks: &Locks, name: &str) -> bool {
    let has_run = AtomicBool::new(false);
    let job = locks.mutex(name).job().at_least(Duration::from_secs(3600));
    let work = |_| {
        has_run.store(true, Ordering::SeqCst);
        async { Ok::<_, std::io::Error>(()) }
    };
    let _ = job.run(work).await.unwrap();
    has_run.into_inner()
}

/// Leaves a job's record that `prune` may remove.
pub(crate) async fn run_brief_job(locks: &Locks, name: &str) {
    let job = locks.mutex(name).job().at_least(Duration::from_millis(1));
    assert!(!job.run(async |_| ()).await.unwrap().is_skipped());
}

#[tokio::test]
async fn record_belongs_to_the_blob_of_its_lock() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "records").await;
    let locks = || locks_with(key_options(&endpoint, &name).prefix("app/").unwrap());
    assert!(job_runs(&locks(), "a").await);
    assert!(job_runs(&locks().with_physical_names(), "a").await, "the blob `a` is another lock");
    assert!(!job_runs(&locks().with_physical_names(), "app/a").await, "the blob `app/a` is the same lock");
}

/// Azure limits blob names to 1024 characters. Azurite accepts longer ones, so this test checks the lengths itself.
#[tokio::test]
async fn record_of_a_long_name_has_a_valid_blob_name() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "long").await;
    let locks = locks_with(key_options(&endpoint, &name));
    for (last_char, should_run) in [('a', true), ('b', true), ('a', false)] {
        assert_eq!(job_runs(&locks, &format!("{}{last_char}", "x".repeat(1023))).await, should_run);
    }
    let blobs: Vec<_> = container.list_blobs(None).unwrap().try_collect().await.unwrap();
    // Each of the two names has a lock blob and a record blob.
    assert_eq!(blobs.into_iter().map(|blob| blob.name.unwrap().len()).collect::<Vec<_>>(), [1024; 4]);
}
