//! What 0.1.1 added to `pilotman`.

use std::sync::Arc;
use std::time::Duration;

use pilotman::{BackendInfo, Builder};
use pilotman_core::Labels;
use pilotman_core::address::UrlFormat;
use pilotman_core::clock::Clock;
use pilotman_core::random::Random;

pub mod exports {
    pub use pilotman::Election;
    pub use pilotman::Fence;
    pub use pilotman::FenceGate;
    pub use pilotman::FencedLock;
    pub use pilotman::HoldHandle;
    pub use pilotman::Job;
    pub use pilotman::JobOutcome;
    pub use pilotman::JobReturn;
    pub use pilotman::JobRun;
    pub use pilotman::JobStart;
    pub use pilotman::Labels;
    pub use pilotman::LastRun;
    pub use pilotman::Leader;
    pub use pilotman::Leadership;
    pub use pilotman::Observer;
    pub use pilotman::ReleaseOutcome;
    pub use pilotman::Term;
    pub use pilotman::address;
    pub use pilotman::blocking::Election as BlockingElection;
    pub use pilotman::blocking::FencedLock as BlockingFencedLock;
    pub use pilotman::blocking::Job as BlockingJob;
    pub use pilotman::blocking::JobRun as BlockingJobRun;
    pub use pilotman::blocking::JobStart as BlockingJobStart;
    pub use pilotman::blocking::Leadership as BlockingLeadership;
    pub use pilotman::blocking::Observer as BlockingObserver;
    pub use pilotman::blocking::Term as BlockingTerm;
    pub use pilotman::fence::azure as fence_azure;
    pub use pilotman::fence::file as fence_file;
    pub use pilotman::fence::mssql as fence_mssql;
    pub use pilotman::fence::mysql as fence_mysql;
    pub use pilotman::fence::oracle as fence_oracle;
    pub use pilotman::fence::postgres as fence_postgres;
    pub use pilotman::fence::redis as fence_redis;
    pub use pilotman::testing;
}

pub fn backend_info() {
    let _: fn(&BackendInfo) -> &Option<&'static UrlFormat> = |value| &value.url_format;
}

pub fn builder() {
    let _: fn(Builder, Arc<dyn Clock>) -> Builder = Builder::clock;
    let _: fn(Builder, Labels) -> Builder = Builder::labels;
    let _: fn(Builder, Duration) -> Builder = Builder::max_poll_interval;
    let _: fn(Builder, Arc<dyn Random>) -> Builder = Builder::random;
}

pub fn blocking_locks() {
    let _: fn() -> pilotman::blocking::Locks = pilotman::blocking::Locks::memory;
}

pub fn plain_url() {
    let _: fn(&str) -> String = pilotman::plain_url;
}

compat_support::implements!(pilotman::Fence: serde::Serialize + serde::de::DeserializeOwned);
