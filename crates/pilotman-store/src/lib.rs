//! Makes a backend of [`pilotman`](https://docs.rs/pilotman) out of any store that has conditional writes.
//!
//! If a service can read a text with its version, and replace the text only if the version is unchanged, implement
//! [`Store`] for it. [`StoreBackend`] then provides mutexes, reader-writer locks, semaphores, fencing tokens, elections
//! and jobs. The backends for Kubernetes, S3 and database tables are built this way. Applications should depend on
//! `pilotman` instead.
//!
//! This store keeps its texts in a map:
//!
//! ```
//! use std::collections::HashMap;
//! use std::sync::Mutex;
//! use std::time::SystemTime;
//!
//! use pilotman_core::{Locks, Name, Result};
//! use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, StoreBackend, TextFilter};
//!
//! #[derive(Debug, Default)]
//! struct Map(Mutex<HashMap<String, Object<u64>>>);
//!
//! impl Store for Map {
//!     type Version = u64;
//!
//!     fn settings(&self) -> Settings {
//!         Settings::new("map")
//!     }
//!
//!     fn key(&self, name: &Name, family: Family) -> Result<String> {
//!         Ok(format!("{}/{}", family.as_str(), name.as_str()))
//!     }
//!
//!     async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
//!         let now = SystemTime::now();
//!         Ok(Snapshot { object: self.0.lock().unwrap().get(key).cloned(), now })
//!     }
//!
//!     async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
//!         let mut map = self.0.lock().unwrap();
//!         if map.get(key).map(|object| &object.version) != put.expected {
//!             return Ok(PutOutcome::Conflict);
//!         }
//!         let version = put.expected.map_or(1, |old| old + 1);
//!         let time = Some(SystemTime::now());
//!         map.insert(key.to_owned(), Object::new(put.body.to_owned(), version, time));
//!         Ok(PutOutcome::Written { version, time })
//!     }
//!
//!     async fn list(&self, _: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<u64>> {
//!         let now = SystemTime::now();
//!         let map = self.0.lock().unwrap().clone();
//!         let keys = map.into_iter().map(|(key, object)| (key, Snapshot { object: Some(object), now }));
//!         Ok(KeyPage::new(keys.collect(), None))
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<()> {
//!     let locks = Locks::new(StoreBackend::new(Map::default()));
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     assert!(locks.mutex("invoice:42").try_acquire().await?.is_none());
//!     guard.finish().await
//! }
//! ```
//!
//! A store that breaks the rules of [`Store`] can give a lock two holders, so test yours with
//! [`pilotman-conformance`](https://docs.rs/pilotman-conformance). The [crate's
//! README](https://crates.io/crates/pilotman-store) explains the protocol.

#![forbid(unsafe_code)]

// The modules, from the top layer down:
// - `backend`: what the engine calls
// - `acquire`, `contender`, `holds`, `records`, `admin`, `doctor`: the operations, each of which changes a lock's record
// - `change`, `retries`: the loop that reads, decides and writes, and its rule for trying again
// - `turns`, `operation`: which change of a lock goes next, and which others share its write
// - `lock`, `view`, `own_attempts`: what this process knows about one lock
// - `unexpired`, `lock_record`, `queue`, `traffic`: the stored format and its rules, without I/O
// - `sender`, `requests`, `clock`: talk to the store, and follow its time
// - `line`, `batch`: who sends the next request, and which changes share it
// - `store`: the trait that a store implements
mod acquire;
mod admin;
mod backend;
mod batch;
mod change;
mod clock;
mod contender;
mod doctor;
mod holds;
mod line;
mod lock;
mod lock_record;
mod operation;
mod own_attempts;
mod queue;
mod records;
mod requests;
mod retries;
mod sender;
mod settings;
mod store;
mod traffic;
mod turns;
mod unexpired;
mod view;

pub use backend::StoreBackend;
pub use batch::{BatchDeletes, BatchOutcome, BatchPut, BatchReads, BatchWrites, Batches};
pub use line::RowWait;
pub use settings::Settings;
pub use store::{Family, ForeignHold, KeyPage, Object, Put, PutOutcome, ShownHold, Snapshot, Store, TextFilter};

/// What only pilotman's own backends need. Nothing here is part of the stable API.
#[doc(hidden)]
pub mod unstable {
    pub use super::doctor::BLOCKED_WRITES;
    pub use super::unexpired::unexpired_holders;
}

use pilotman_core::unstable::lock as locked;

#[cfg(doctest)]
#[doc = include_str!("../store.md")]
mod manual {}
