//! Recognizes a versioned bucket on Ceph. Ceph 20.2.4 lets simultaneous writes with the same condition all succeed
//! there, which the probe's writes can't show.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::Result;
use pilotman_core::backend::Finding;
use reqwest::header::HeaderMap;

const WHAT: &str = "the bucket is on Ceph and has had versioning, so two processes can hold one lock";
// Suspending versioning doesn't help, and locks in two buckets don't exclude each other.
const ADVICE: &str = "use a bucket that has never had versioning, and stop all machines for the move";

/// Whether a response has shown such a bucket. Clones share the answer.
#[derive(Debug, Clone, Default)]
pub(crate) struct VersionedCeph(Arc<AtomicBool>);

impl VersionedCeph {
    pub(crate) fn note(&self, response: &HeaderMap) {
        // Only Ceph sends the first header, and only a versioned bucket the second.
        if response.contains_key("x-rgw-object-type") && response.contains_key("x-amz-version-id") {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.problem().map_or(Ok(()), |problem| Err(problem.into_refusal()))
    }

    pub(crate) fn problem(&self) -> Option<Finding> {
        self.0.load(Ordering::Relaxed).then(|| Finding::problem("versioning", WHAT).advice(ADVICE))
    }
}
