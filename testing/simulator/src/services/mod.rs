//! The simulated lock services. To add one, implement [`Service`] and list it in [`choose`].

mod connection;
mod leases;
mod sessions;
mod store;
mod table;

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{Backend, operation_limit};

use crate::Defect;
use crate::history::Guarantees;
use crate::network::Link;
use crate::plan::Plan;
use crate::world::{World, ms};

/// Returns how long a bad reply holds up a process: the request times out, and the engine pauses for up to 1 s before
/// it repeats it.
fn repair_time(lease: Duration) -> Duration {
    operation_limit(Some(lease)) + ms(1050)
}

/// The engine admits at least this many attempts at once.
const FEWEST_SLOTS: u32 = 16;

/// A simulated server, and the backend through which processes use it.
pub(crate) trait Service {
    fn guarantees(&self) -> Guarantees;

    /// Returns the backend of a new process. All its messages must go through `link`.
    fn backend(&self, link: Arc<Link>) -> Arc<dyn Backend>;

    /// Returns the name of the lock and the process of each hold that the server has.
    fn holders(&self) -> Vec<(String, usize)>;

    /// Returns whether the pool of this process is full, and each of its sessions has a lock that a standby keeps.
    fn has_no_session_to_spare(&self, _process: usize) -> bool {
        false
    }

    /// Ends a hold or a session of this process, if it has one, and records the fault.
    fn revoke(&self, process: usize);

    /// Restarts the server, and records what it loses. Its tokens keep rising.
    fn restart(&self);

    /// Called when a process has ended. `is_silent` means that its machine didn't close its connections.
    fn disconnect(&self, process: usize, is_silent: bool);
}

pub(crate) fn choose(world: &Arc<World>, plan: &Plan, seed: u64, defect: Option<Defect>) -> Box<dyn Service> {
    if crate::is_store(seed) {
        return Box::new(store::StoreService::new(world, plan, seed, defect));
    }
    if plan.standbys.is_none() && world.chance(60) {
        Box::new(leases::LeaseService::new(world, plan))
    } else {
        Box::new(sessions::SessionService::new(world, plan))
    }
}
