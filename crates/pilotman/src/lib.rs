#![doc = include_str!("../README.md")]
// Shows on docs.rs which feature an item needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

#[doc(hidden)]
pub use pilotman_core::JobClaim;
pub use pilotman_core::address::{parse_duration, show_duration};
pub use pilotman_core::{
    Candidate, Capabilities, Election, Error, ErrorKind, Fence, FenceGate, Fenced, FencedGuard, Fencing, Guard, Held,
    HoldState, Job, JobOutcome, JobReturn, JobRun, JobStart, JobState, JobStatus, Labels, LastRun, Leader,
    LeaderStatus, Leadership, LeaseBounds, LeaseId, Lock, LockOptions, LockProvider, LossReason, Lost, MultiGuard,
    Mutex, Name, NameRule, Observer, Primitive, Release, Result, RwLock, Semaphore, Term, UpgradeableGuard, Waiting,
    address, clock, memory, random, testing,
};
#[cfg(feature = "schedule")]
pub use pilotman_core::{Schedule, ScheduledRun};

#[cfg(feature = "azure")]
pub use pilotman_azure as azure;
#[cfg(feature = "file")]
pub use pilotman_file as file;
#[cfg(feature = "kubernetes")]
pub use pilotman_kubernetes as kubernetes;
#[cfg(feature = "mssql")]
pub use pilotman_mssql as mssql;
#[cfg(feature = "mysql")]
pub use pilotman_mysql as mysql;
#[cfg(feature = "oracle")]
pub use pilotman_oracle as oracle;
#[cfg(feature = "os")]
pub use pilotman_os as os;
#[cfg(feature = "postgres")]
pub use pilotman_postgres as postgres;
#[cfg(feature = "redis")]
pub use pilotman_redis as redis;
#[cfg(feature = "s3")]
pub use pilotman_s3 as s3;
#[cfg(feature = "zookeeper")]
pub use pilotman_zookeeper as zookeeper;

pub mod blocking;
mod builder;
#[cfg(feature = "serde")]
mod config;
pub mod fence;
mod locks;
mod registry;

pub use builder::Builder;
#[cfg(feature = "serde")]
pub use config::Config;
pub use locks::{BACKEND_VARIABLE, Locks};
pub use registry::{BackendInfo, backends, plain_url};
#[doc(hidden)]
pub use registry::{find as url_format, is_local_url};

// Aliases. `no_inline` keeps rustdoc from giving each a page of its own.
#[doc(no_inline)]
pub use self::{Fenced as FencedLock, Held as HoldHandle, Release as ReleaseOutcome};
// An inlined copy would show the aliases of this module as items of their own.
#[doc(no_inline)]
pub use pilotman_core::backend;
