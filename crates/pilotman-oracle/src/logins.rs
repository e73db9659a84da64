//! Limits concurrent logins. The thin driver has no login timeout, so hung logins could otherwise pile up threads.
//!
//! The workarounds here are for `oracledb` 26.0.0-beta.5.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::logs;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long past its timeout a hung login keeps its [`LoginPermit`]. The permit is then freed for other logins, but the
/// thread still counts toward the thread limit.
const HUNG_LOGIN_GRACE: Duration = Duration::from_secs(180);

/// Limits the number of threads that can hang in a login.
pub(crate) struct Logins {
    login_permits: Arc<Semaphore>,
    thread_permits: Arc<Semaphore>,
    running: Mutex<Vec<RunningLogin>>,
}

/// A login in progress. It might hang.
struct RunningLogin {
    expires_at: Time,
    permit: Weak<Mutex<Option<OwnedSemaphorePermit>>>,
}

/// A permit to log in, held until the login ends.
pub(crate) struct LoginPermit(#[allow(dead_code)] Arc<Mutex<Option<OwnedSemaphorePermit>>>);

/// A permit to run a session thread, held until the thread ends.
pub(crate) struct ThreadPermit(#[allow(dead_code)] OwnedSemaphorePermit);

impl Logins {
    /// Allows up to `max_logins` concurrent logins and `max_threads` threads in total.
    pub(crate) fn new(max_logins: usize, max_threads: usize) -> Self {
        Self {
            login_permits: Semaphore::new(max_logins).into(),
            thread_permits: Semaphore::new(max_threads.min(Semaphore::MAX_PERMITS)).into(),
            running: Mutex::default(),
        }
    }

    /// Waits for both permits, for a login that should end within `limit`. Returns `None` if a semaphore is closed.
    pub(crate) async fn acquire(&self, clock: &Arc<dyn Clock>, limit: Duration) -> Option<(ThreadPermit, LoginPermit)> {
        let thread_permit = self.thread_permits.clone().acquire_owned().await.ok()?;
        let mut permit = std::pin::pin!(self.login_permits.clone().acquire_owned());
        let permit = loop {
            let next_expiry = self.free_expired_permits(clock.now());
            tokio::select! {
                biased;
                permit = &mut permit => break permit.ok()?,
                () = Sleep::until(clock.clone(), next_expiry) => {}
            }
        };
        let permit = Arc::new(Mutex::new(Some(permit)));
        let expires_at = clock.now().after(limit.saturating_add(HUNG_LOGIN_GRACE));
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.push(RunningLogin { expires_at, permit: Arc::downgrade(&permit) });
        Some((ThreadPermit(thread_permit), LoginPermit(permit)))
    }

    /// Frees the permits of logins that have hung for too long. Returns the time at which the next permit expires.
    fn free_expired_permits(&self, now: Time) -> Time {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|login| {
            let Some(permit) = login.permit.upgrade() else { return false };
            if now < login.expires_at {
                return true;
            }
            logs::debug!("freeing the permit of a hung login");
            permit.lock().unwrap_or_else(PoisonError::into_inner).take();
            false
        });
        running.iter().map(|login| login.expires_at).min().unwrap_or(Time::NEVER)
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::clock::ManualClock;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// Returns the result of `work` if it is ready at once, and `None` otherwise.
    async fn poll_once<T>(work: impl Future<Output = Option<T>>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => done,
            () = std::future::ready(()) => None,
        }
    }

    #[tokio::test]
    async fn finished_login_frees_its_permit() {
        let clock: Arc<dyn Clock> = ManualClock::new();
        let logins = Logins::new(1, 10);
        let first = poll_once(logins.acquire(&clock, LIMIT)).await.unwrap();
        assert!(poll_once(logins.acquire(&clock, LIMIT)).await.is_none());
        let (thread, permit) = first;
        drop(permit);
        let second = poll_once(logins.acquire(&clock, LIMIT)).await;
        assert!(second.is_some());
        drop((thread, second));
        assert_eq!((logins.login_permits.available_permits(), logins.thread_permits.available_permits()), (1, 10));
    }

    #[tokio::test]
    async fn hanging_login_frees_its_permit_but_not_its_thread() {
        let clock = ManualClock::new();
        let dyn_clock: Arc<dyn Clock> = clock.clone();
        let logins = Logins::new(2, 3);
        let mut hanging = vec![
            poll_once(logins.acquire(&dyn_clock, LIMIT)).await.unwrap(),
            poll_once(logins.acquire(&dyn_clock, LIMIT)).await.unwrap(),
        ];
        clock.advance(HUNG_LOGIN_GRACE);
        assert!(
            poll_once(logins.acquire(&dyn_clock, LIMIT)).await.is_none(),
            "the hung logins' permits should not have expired yet"
        );
        // A waiting login gets the freed permit.
        let logins = &logins;
        let waiting_login = logins.acquire(&dyn_clock, LIMIT);
        let advance_clock = async {
            tokio::task::yield_now().await;
            clock.advance(LIMIT);
        };
        let (third, ()) = tokio::join!(waiting_login, advance_clock);
        hanging.push(third.unwrap());
        assert!(poll_once(logins.acquire(&dyn_clock, LIMIT)).await.is_none(), "no thread is left");
        hanging.clear();
        assert_eq!((logins.login_permits.available_permits(), logins.thread_permits.available_permits()), (2, 3));
    }
}
