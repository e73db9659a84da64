//! An in-memory fence check.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use super::Fence;
use crate::Result;
use crate::sync::lock;

/// Remembers the newest [`Fence`] of each lock, and rejects older ones. Use it in a service that keeps its data in
/// memory, or in a store that can't compare fences.
///
/// **Admit and write in one step.** Otherwise a newer holder could write in between, and then be overwritten. Call
/// `admit` under the mutex, or in the task, that serializes your writes:
///
/// ```
/// # use pilotman_core as pilotman;
/// use std::collections::HashMap;
/// use std::sync::Mutex;
///
/// use pilotman::{Fence, FenceGate, Result};
///
/// #[derive(Default)]
/// struct Invoices {
///     gate: FenceGate,
///     totals: HashMap<u64, u64>,
/// }
///
/// fn set_total(invoices: &Mutex<Invoices>, fence: &Fence, invoice: u64, total: u64) -> Result<()> {
///     let mut invoices = invoices.lock().unwrap();
///     invoices.gate.admit(fence)?;
///     invoices.totals.insert(invoice, total);
///     Ok(())
/// }
///
/// # fn main() -> Result<()> {
/// let invoices = Mutex::default();
/// set_total(&invoices, &Fence::new("invoice:42", "redis/mutex", 8)?, 42, 100)?;
/// let late = set_total(&invoices, &Fence::new("invoice:42", "redis/mutex", 7)?, 42, 90);
/// assert_eq!(late.unwrap_err().kind(), pilotman::ErrorKind::Stale);
/// # Ok(())
/// # }
/// ```
///
/// A gate is not persistent. If your data is persistent, store the [`fences`](Self::fences) with it, and collect them
/// into a new gate at startup.
#[derive(Debug, Default)]
pub struct FenceGate {
    /// The newest fence from each source (a backend and kind of lock), keyed by lock name.
    newest: Mutex<HashMap<Arc<str>, Vec<Fence>>>,
}

impl FenceGate {
    /// Creates an empty gate.
    pub fn new() -> Self {
        Self::default()
    }

    /// Accepts and records `fence`, unless a newer one with the same lock and source has been admitted.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Stale`](crate::ErrorKind::Stale) if a newer fence has been admitted. The caller must not write.
    pub fn admit(&self, fence: &Fence) -> Result<()> {
        let newest = &mut *lock(&self.newest);
        let lock_fences = newest.entry(fence.lock.shared()).or_default();
        match lock_fences.iter_mut().find(|known| known.source == fence.source) {
            Some(known) => {
                fence.ensure_current(known.epoch, known.token)?;
                *known = fence.clone();
            }
            None => lock_fences.push(fence.clone()),
        }
        Ok(())
    }

    /// Returns the newest fence of each lock and source, to be stored.
    pub fn fences(&self) -> Vec<Fence> {
        lock(&self.newest).values().flatten().cloned().collect()
    }

    /// Forgets a lock that is no longer used. Late writes from its former holders are then no longer rejected.
    pub fn forget(&self, name: &str) {
        lock(&self.newest).remove(name);
    }
}

/// Restores a gate from fences in any order.
impl FromIterator<Fence> for FenceGate {
    fn from_iter<I: IntoIterator<Item = Fence>>(fences: I) -> Self {
        let gate = Self::new();
        for fence in fences {
            // Ignore fences that are older than one already seen.
            let _ = gate.admit(&fence);
        }
        gate
    }
}
