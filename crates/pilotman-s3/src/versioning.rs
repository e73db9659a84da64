//! Recognizes a versioned bucket on Ceph. Ceph 20.2.4 lets simultaneous writes with the same condition all succeed
//! there, which the probe's writes can't show.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::backend::Finding;
use pilotman_core::unstable::logs;
use reqwest::header::HeaderMap;

const WHAT: &str = "the bucket is on Ceph and has had versioning, so two processes can hold one lock";
// Suspending versioning doesn't help, and locks in two buckets don't exclude each other.
const ADVICE: &str = "use a bucket that has never had versioning, and stop all machines for the move";

/// Whether a response has shown such a bucket. Clones share the answer.
#[derive(Debug, Clone, Default)]
pub(crate) struct VersionedCeph(Arc<AtomicBool>);

impl VersionedCeph {
    pub(crate) fn check(&self, response: &HeaderMap) {
        static IS_LOGGED: AtomicBool = AtomicBool::new(false);
        // Only Ceph sends the first header, and only a versioned bucket the second.
        if !response.contains_key("x-rgw-object-type") || !response.contains_key("x-amz-version-id") {
            return;
        }
        self.0.store(true, Ordering::Relaxed);
        if !IS_LOGGED.swap(true, Ordering::Relaxed) {
            logs::warn!(lock.backend = "s3", "{WHAT}; {ADVICE}");
        }
    }

    pub(crate) fn warning(&self) -> Option<Finding> {
        self.0.load(Ordering::Relaxed).then(|| Finding::warning("versioning", WHAT).advice(ADVICE))
    }
}
