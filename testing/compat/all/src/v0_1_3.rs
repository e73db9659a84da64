//! The public items that 0.1.3 added, each held to its signature in that release.

pub mod sql;

use compat_support::future;
use pilotman::Result;
use pilotman::backend::{BoxFuture, Page};
use pilotman_session::Session;
use pilotman_store::{Snapshot, Store};

pub use pilotman::{JobState, JobStatus, LeaseId};

const _: fn(std::io::Result<()>) = pilotman_connect::optional_setting;

pub fn session<S: Session>() {
    let _: fn(&S) -> BoxFuture<'static, bool> = S::terminate;
}

pub fn store<S: Store>(this: &S, cursor: Option<String>) {
    future::<Result<Page<(String, Snapshot<S::Version>)>>>(this.list_page(cursor));
}
