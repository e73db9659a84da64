//! The calls that a service makes for each of its requests.

use std::time::Duration;

use pilotman::{Capabilities, Guard, Locks, Primitive, Result};
use tokio::time::sleep;

const HOLD_TIME: Duration = Duration::from_millis(5);
/// More than a service uses, unless its calls pile up.
const PERMITS: u32 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Mutex,
    Fenced,
    Group,
    Read,
    Permit,
    TryMutex,
    TryRead,
    TryPermit,
    Leader,
    Inspect,
}

impl Call {
    pub(super) const ALL: [Self; 10] = [
        Self::Mutex,
        Self::Fenced,
        Self::Group,
        Self::Read,
        Self::Permit,
        Self::TryMutex,
        Self::TryRead,
        Self::TryPermit,
        Self::Leader,
        Self::Inspect,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Mutex => "mutex",
            Self::Fenced => "fenced",
            Self::Group => "group",
            Self::Read => "read",
            Self::Permit => "permit",
            Self::TryMutex => "try-mutex",
            Self::TryRead => "try-read",
            Self::TryPermit => "try-permit",
            Self::Leader => "leader",
            Self::Inspect => "inspect",
        }
    }

    pub(super) fn is_supported(self, capabilities: &Capabilities) -> bool {
        match self {
            Self::Read | Self::TryRead => capabilities.rw_lock,
            Self::Permit | Self::TryPermit => capabilities.semaphore,
            _ => true,
        }
    }

    /// Returns the calls a second that a busy service makes on this many names.
    pub(super) fn usual_rate(self, names: usize) -> f64 {
        // The holders of a mutex take turns, and each turn costs a round trip or two.
        let exclusive = (10.0 * names as f64).min(300.0);
        match self {
            Self::Mutex | Self::Fenced => exclusive,
            Self::Group => exclusive / 2.0,
            Self::Read => 300.0,
            _ => 150.0,
        }
    }

    /// Makes the call, and does a little work under its lock. Returns `false` for a taken lock or a missing leader.
    pub(super) async fn make(self, locks: &Locks, name: &str, limit: Duration) -> Result<bool> {
        match self {
            Self::Mutex => work(Some(locks.mutex(name).acquire_timeout(limit).await?)).await,
            Self::Fenced => work(Some(locks.mutex(name).fenced()?.acquire_timeout(limit).await?.into_guard())).await,
            Self::Group => {
                let all = locks.acquire_all_timeout([name.to_owned(), format!("{name}:partner")], limit).await?;
                all.run(|_| sleep(HOLD_TIME)).await.map(|()| true)
            }
            Self::Read => work(Some(locks.rw_lock(name).read_timeout(limit).await?)).await,
            Self::Permit => work(Some(locks.semaphore(name, PERMITS).acquire_timeout(limit).await?)).await,
            Self::TryMutex => work(locks.mutex(name).try_acquire().await?).await,
            Self::TryRead => work(locks.rw_lock(name).try_read().await?).await,
            Self::TryPermit => work(locks.semaphore(name, PERMITS).try_acquire().await?).await,
            Self::Leader => locks.election(name).leader().await.map(|leader| leader.is_some()),
            Self::Inspect => locks.inspect(name, Primitive::Mutex).await.map(|_| true),
        }
    }
}

async fn work(guard: Option<Guard>) -> Result<bool> {
    let Some(guard) = guard else { return Ok(false) };
    guard.run(|_| sleep(HOLD_TIME)).await.map(|()| true)
}
