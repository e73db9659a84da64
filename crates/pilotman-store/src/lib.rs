#![doc = include_str!("../store.md")]

mod store;

pub use store::{Family, ForeignHold, Object, Put, PutOutcome, ShownHold, Snapshot, Store};
