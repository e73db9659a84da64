//! What a backend reports about its locks.

use super::Holder;
use crate::Result;

/// A snapshot of a lock's holders and waiters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The name that programs use for the lock (its *logical* name), or `None` if only the physical name is known.
    pub name: Option<String>,
    /// The physical name.
    pub physical: String,
    /// The current holders. Empty if the lock is free.
    pub holders: Vec<Holder>,
    /// The number of waiters, if the backend knows it.
    pub waiters: Option<usize>,
    /// The last fencing token, if the backend keeps it.
    pub token: Option<u64>,
}

/// One part of a listing. It may be empty even if more follow.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The items, in no particular order.
    pub items: Vec<T>,
    /// The cursor of the next page, or `None` if this is the last.
    pub next: Option<String>,
}

impl<T> Page<T> {
    /// Creates a page.
    pub fn new(items: Vec<T>, next: Option<String>) -> Self {
        Self { items, next }
    }

    /// Returns the items of a listing that has no pages as its only page.
    pub async fn whole(items: impl Future<Output = Result<Vec<T>>>) -> Result<Self> {
        Ok(Self::new(items.await?, None))
    }

    /// Reads all pages, and returns their items. `read` gets the cursor of each, starting with `None`.
    pub async fn collect<F: Future<Output = Result<Self>>>(read: impl Fn(Option<String>) -> F) -> Result<Vec<T>> {
        let Self { mut items, mut next } = read(None).await?;
        while next.is_some() {
            let page = read(next).await?;
            items.extend(page.items);
            next = page.next;
        }
        Ok(items)
    }
}
