//! Distributed locks on the Redis, PostgreSQL or other service that you already run.
//!
//! When several processes could do the same work, such as sending an invoice, a lock lets only one of them do it at a
//! time. pilotman keeps your lock alive in the background, and tells you if it is lost. It also elects leaders, and
//! runs a scheduled job once across all machines.
//!
//! ```
//! use pilotman::Locks;
//!
//! #[tokio::main]
//! async fn main() -> pilotman::Result<()> {
//!     // `memory://` works within one process. In production, pass a URL such as `redis://10.0.0.5`.
//!     let locks = Locks::connect("memory://").await?;
//!
//!     // Waits for the lock, does the work, and releases the lock. If the lock is lost, the work is dropped.
//!     locks.mutex("send-invoice:42").run(async |_| println!("sending invoice 42")).await?;
//!
//!     // Or try once, and skip the work if somebody else has the lock.
//!     if let Some(guard) = locks.mutex("send-invoice:43").try_acquire().await? {
//!         guard.run(async |_| println!("sending invoice 43")).await?;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Each server needs its [Cargo feature](#backends-and-features): `cargo add pilotman --features redis`. Most also
//! need `tls`, unless your program's rustls has a crypto provider. The rest of this page introduces the API by task.
//!
//! # Take a lock
//!
//! [`Locks`] is the entry point. Create it once, from a URL or with a [`Builder`], and clone it. It gives out locks by
//! name:
//!
//! - A [`Mutex`] has one holder.
//! - An [`RwLock`] has many readers or one writer.
//! - A [`Semaphore`] has a limited number of holders.
//! - [`acquire_all`](pilotman_core::Locks::acquire_all) takes several mutexes without the risk of a deadlock.
//!
//! You can [wait](Lock::acquire) for a lock, [wait for a limited time](Lock::acquire_timeout), or
//! [try once](Lock::try_acquire). Each gives you a [`Guard`], whose [`run`](Guard::run) does your work and releases the
//! lock. You may drop a guard or a waiting future at any point, which leaves nothing behind. An unreachable server is
//! an [`Error`], and never looks like a lock that is taken.
//!
//! To refill a cache in only one process while the others wait for the value, use [`Mutex::get_or_fill`].
//!
//! # Notice a lost lock
//!
//! Unlike a mutex in memory, a distributed lock can be lost while you hold it. On Redis, for example, it is a *lease*
//! that expires unless it is renewed, so that a dead process can't keep it for ever. [`Guard::run`] drops your work
//! when the lock is lost. If your work can't be a closure, await [`Guard::lost`] beside it, and call [`Guard::finish`]
//! after it.
//!
//! If a lease expires because the server can't be reached, the guard reports that before anybody else can get the lock.
//! **In other cases, the report can come after the next holder has started.** These are the most common:
//!
//! - The server forgets the lock, as in a restart or a failover, or somebody deletes it. You find out at the next
//!   renewal, which takes up to 10 s with a lease of 30 s.
//! - A database ends the session that holds your lock. You find out within a second, or within two heartbeats (10 s) if
//!   the network is cut.
//! - Your process is paused for longer than its lease.
//!
//! # Reject late writes
//!
//! If two holders at once could damage your data, let the database or other resource reject the old one.
//! [`Lock::fenced`] gives each holder a *fencing token*, a number that is higher than those of earlier holders. You
//! send it with each write as a [`Fence`], and the resource refuses it once it has seen a higher one. The module
//! [`fence`] has that check for databases, Redis, files and blobs, and [`FenceGate`] has it for your own service.
//!
//! # Elect a leader
//!
//! The module [`election`] chooses one of your replicas to run a scheduler, a poller or a consumer. When that replica
//! dies, another takes over.
//!
//! # Run a job once
//!
//! The module [`job`] runs a nightly report or a migration on only one machine, and remembers that it has run. With the
//! feature `schedule`, it follows a cron expression. For a crontab or a shell script, use the
//! [command](https://crates.io/crates/pilotman-cli).
//!
//! # Lock without async
//!
//! The module [`blocking`] has the same locks, elections and jobs for synchronous code. It needs no runtime.
//!
//! # Test your code
//!
//! [`Locks::memory`] needs no server. [`testing::TestLocks`] also lets a test play another holder, an outage or a lost
//! lock, and move the clock. To substitute a type of your own, have your code take an
//! [`Arc<dyn LockProvider>`](LockProvider).
//!
//! # Backends and features
//!
//! The *backend* is the place where the locks are kept, and the URL selects it at run time. Each backend's page has its
//! options, and says what can give two holders. [`backends`] lists all forms of URL, and the options that they share.
//!
//! | feature | locks between | URL |
//! |---|---|---|
//! | `memory` (default) | the tasks and threads of one process | `memory://` |
//! | [`file`](https://docs.rs/pilotman-file) (default) | the processes of one machine | `file:///var/lib/myjob/locks` |
//! | [`os`](https://docs.rs/pilotman-os) (default) | the processes of one Linux or Windows machine | `os://` |
//! | [`redis`](https://docs.rs/pilotman-redis) | machines, on Redis, Valkey or a quorum of them | `redis://10.0.0.5` |
//! | [`postgres`](https://docs.rs/pilotman-postgres) | machines, on PostgreSQL | `postgres://app@db/shop` |
//! | [`mysql`](https://docs.rs/pilotman-mysql) | machines, on MySQL or MariaDB | `mysql://app@db/shop` |
//! | [`mongodb`](https://docs.rs/pilotman-mongodb) | machines, on MongoDB | `mongodb://db1,db2,db3/shop` |
//! | [`etcd`](https://docs.rs/pilotman-etcd) | machines, on etcd | `etcd://etcd1,etcd2,etcd3` |
//! | [`zookeeper`](https://docs.rs/pilotman-zookeeper) | machines, on ZooKeeper | `zookeeper://zk1,zk2,zk3` |
//! | [`kubernetes`](https://docs.rs/pilotman-kubernetes) | pods, on Leases | `kubernetes://` |
//! | [`s3`](https://docs.rs/pilotman-s3) | machines, in a bucket | `s3://reports/locks` |
//! | [`azure`](https://docs.rs/pilotman-azure) | machines, on blobs | `azblob://locks` |
//! | [`mssql`](https://docs.rs/pilotman-mssql) | machines, on SQL Server | `mssql://app@db/shop` |
//! | [`oracle`](https://docs.rs/pilotman-oracle) | machines, on Oracle | `oracle://app@db/SHOP` |
//!
//! `s3`, `azure`, `mssql` and `oracle` are not tested on their real services.
//!
//! | feature | what it adds |
//! |---|---|
//! | `tls` | aws-lc-rs as the crypto provider of rustls. Leave it out if your program has ring |
//! | `schedule` | jobs that follow a cron expression |
//! | `metrics-0-25` | [counters and histograms](pilotman_core#metrics), for an exporter on `metrics` 0.25 |
//! | `metrics` | the same, for an exporter on `metrics` 0.24 |
//! | `serde` | `Config`, which reads the settings from your configuration file |
//! | `oracle-odpi` | Oracle's C client library as another driver |
//! | `full` | everything but `kubernetes`, `metrics-0-25`, `mongodb`, `oracle` and `oracle-odpi` |
//!
//! pilotman uses the crypto provider that your program installs, or else the one that its rustls is built with. Without
//! any, a URL that may use TLS fails at its first connection, even if the server has no TLS. `postgres://` and
//! `mysql://` may use TLS by default. `azure`, `kubernetes`, `mssql` and `s3` always need a provider.
//!
//! To lock through a connection pool that you already have, add [`pilotman-sqlx`](https://docs.rs/pilotman-sqlx) or
//! [`pilotman-diesel`](https://docs.rs/pilotman-diesel). To write a backend, start at
//! [`pilotman_core::backend`].

// Shows on docs.rs which feature an item needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

pub use pilotman_core::address::{parse_duration, show_duration};
pub use pilotman_core::{
    Capabilities, Error, ErrorKind, Fence, FenceGate, Fenced, FencedGuard, FencedHeld, FencedMultiGuard, Fencing,
    Guard, Held, HoldState, Labels, LeaseBounds, LeaseId, Lock, LockOptions, LockProvider, LossReason, Lost,
    MultiGuard, Mutex, Name, NameRule, NodeVote, Primitive, Release, Result, RwLock, Semaphore, UpgradeableGuard,
    Verdict, Vote, Votes, Waiting, Waiver, clock, memory, random, testing,
};

// `no_inline` leaves their pages in the modules.
#[doc(no_inline)]
pub use self::election::{Candidate, Election, Leader, LeaderStatus, Leadership, Observer, Term, TermReturn};
#[doc(no_inline)]
pub use self::job::{Job, JobOutcome, JobReturn, JobRun, JobStart, JobState, JobStatus, LastRun};
#[cfg(feature = "schedule")]
#[doc(no_inline)]
pub use self::job::{Schedule, ScheduledRun};

// Gives a name to the engine's own `Locks`, which `Locks::as_core` and `TestLocks::locks` return, and to the interface
// for backends.
pub use pilotman_core;

#[cfg(feature = "azure")]
pub use pilotman_azure as azure;
#[cfg(feature = "etcd")]
pub use pilotman_etcd as etcd;
#[cfg(feature = "file")]
pub use pilotman_file as file;
#[cfg(feature = "kubernetes")]
pub use pilotman_kubernetes as kubernetes;
#[cfg(feature = "mongodb")]
pub use pilotman_mongodb as mongodb;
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

/// What a backend reports: holders, leftovers and findings.
pub mod backend {
    // `no_inline` leaves its methods on the pages for the authors of backends.
    #[doc(no_inline)]
    pub use pilotman_core::backend::Backend;
    pub use pilotman_core::backend::{Finding, Holder, Inspection, Leftover, Page, Severity, host_name};
}

pub mod blocking;
mod builder;
#[cfg(feature = "serde")]
mod config;
pub mod election;
pub mod fence;
pub mod job;
mod locks;
mod registry;

pub use builder::Builder;
#[cfg(feature = "serde")]
pub use config::Config;
pub use locks::{ALLOW_VARIABLE, BACKEND_VARIABLE, Locks};
pub use registry::{BackendInfo, backends, plain_url};

/// What only the command needs. Nothing here is part of the stable API.
#[doc(hidden)]
pub mod unstable {
    pub use pilotman_core::unstable::*;

    pub use crate::builder::waivers_from_env;
    pub use crate::registry::{find as url_format, is_local_url, missing_feature};
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}
