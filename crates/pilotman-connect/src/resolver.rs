//! Looks up host names, and keeps the time for that out of the default connect timeout.
//!
//! If the first name server is down, glibc asks the second after 5 s. That is the whole default timeout. A longer
//! timeout would delay giving up on a silent server, so the timeout stands still during a lookup instead.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use pilotman_core::backend::{BackendError, within};
use pilotman_core::clock::{Clock, Time};
use pilotman_core::{Error, Result};

use crate::Host;
use crate::panics::catch_connect_panic;
use crate::pool_lookups::PoolLookup;

const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a lookup, unless the user has set a connect timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(7500);
/// Allows for two lookups in a row, as when a server names another one.
const MAX_EXTENSION: Duration = LOOKUP_TIMEOUT.saturating_mul(2);
/// Prevents a busy loop during a lookup that began just before a deadline.
const MIN_EXTENSION: Duration = Duration::from_millis(10);

/// The time limit for connecting. The default excludes lookups. A limit that comes from a `Duration` is the total.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectTimeout {
    total: Option<Duration>,
}

impl ConnectTimeout {
    /// Returns the limit, before any lookup extends it.
    pub fn limit(self) -> Duration {
        self.total.unwrap_or(DEFAULT_CONNECT_TIMEOUT)
    }

    /// Returns whether the limit is zero.
    pub fn is_zero(self) -> bool {
        self.limit().is_zero()
    }
}

impl From<Duration> for ConnectTimeout {
    fn from(total: Duration) -> Self {
        Self { total: Some(total) }
    }
}

impl PartialEq<Duration> for ConnectTimeout {
    fn eq(&self, total: &Duration) -> bool {
        self.total == Some(*total)
    }
}

impl fmt::Debug for ConnectTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.limit().fmt(f)
    }
}

/// Looks up names without a cache, and applies time limits that allow for its lookups and those of its clones.
#[derive(Debug, Clone)]
pub struct Resolver {
    clock: Arc<dyn Clock>,
    timeout: ConnectTimeout,
    lookups: Arc<Mutex<Lookups>>,
}

#[derive(Debug, Default)]
struct Lookups {
    pending: Vec<Host>,
    /// The time in which any lookup was pending, up to `updated`.
    elapsed: Duration,
    updated: Time,
}

/// Ends a pending lookup on drop.
struct LookupGuard<'a> {
    resolver: &'a Resolver,
    host: &'a Host,
}

impl Drop for LookupGuard<'_> {
    fn drop(&mut self) {
        let mut lookups = self.resolver.lookups();
        if let Some(position) = lookups.pending.iter().position(|host| host == self.host) {
            lookups.pending.remove(position);
        }
    }
}

impl Resolver {
    /// Returns a resolver for connections with this timeout.
    pub fn new(clock: Arc<dyn Clock>, timeout: ConnectTimeout) -> Self {
        Self { clock, timeout, lookups: Arc::default() }
    }

    /// Returns the addresses of a host.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the lookup fails, takes too long or gets no thread.
    pub async fn resolve(&self, name: &str, port: u16) -> Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let host = Host::Tcp(name.to_owned(), port);
        let lookup = Box::pin(self.time_lookup(&host, tokio::net::lookup_host((name, port))));
        // Tokio's panic would end the calling task for good, such as the one that follows Redis's Sentinels.
        Ok(catch_connect_panic(lookup).await?.collect())
    }

    async fn time_lookup<T>(&self, host: &Host, lookup: impl Future<Output = io::Result<T>>) -> Result<T> {
        self.lookups().pending.push(host.clone());
        let _guard = LookupGuard { resolver: self, host };
        let _pool_lookup = PoolLookup::begin();
        let limit = self.timeout.total.unwrap_or(LOOKUP_TIMEOUT);
        let answer = within(&self.clock, limit, lookup).await.ok_or_else(|| lookup_timed_out(host, limit))?;
        answer.map_err(|error| unresolved(host).with_source(error))
    }

    /// Locks the lookups, and brings their time up to date.
    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        let mut lookups = self.lookups.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.clock.now();
        let previous = std::mem::replace(&mut lookups.updated, now);
        if !lookups.pending.is_empty() {
            lookups.elapsed += now.since(previous);
        }
        lookups
    }

    /// Returns the time that counts against limits. With the default timeout, it stands still during lookups.
    pub fn now(&self) -> Time {
        let lookups = self.lookups();
        if self.timeout.total.is_some() { lookups.updated } else { lookups.updated.before(lookups.elapsed) }
    }

    /// Runs `work`, and returns `None` once `limit` has passed according to [`Self::now`].
    pub async fn within<F: Future>(&self, limit: Duration, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        let deadline = self.now().after(limit);
        let latest = self.clock.now().after(limit).after(MAX_EXTENSION);
        let mut wait = limit;
        loop {
            if let Some(output) = within(&self.clock, wait, work.as_mut()).await {
                return Some(output);
            }
            let time_left = deadline.since(self.now()).min(latest.since(self.clock.now()));
            if time_left.is_zero() {
                return None;
            }
            wait = time_left.max(MIN_EXTENSION);
        }
    }

    /// Like [`Self::within`], but returns an error that names DNS if the time ends during a lookup.
    pub async fn connect_within<T>(
        &self,
        limit: Duration,
        connect: impl Future<Output = Result<T>>,
    ) -> Option<Result<T>> {
        // Pinned here, so that its lookup is still pending after the timeout.
        let mut connect = pin!(connect);
        let connected = self.within(limit, connect.as_mut()).await;
        connected.or_else(|| self.lookups().pending.first().map(|host| Err(lookup_timed_out(host, limit))))
    }
}

pub(crate) fn unresolved(host: &Host) -> Error {
    Error::unsent(format!("can't resolve the address of {host}"))
        .with_advice("check the host name, and this machine's DNS servers")
}

fn lookup_timed_out(host: &Host, limit: Duration) -> Error {
    Error::unsent(format!("can't resolve the address of {host}: DNS gave no answer within {limit:?}"))
        .with_advice("check this machine's DNS servers; if they are only slow, set a longer connect-timeout")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::try_join;
    use pilotman_core::clock::{ManualClock, Sleep};

    use super::*;

    const NEVER: u64 = 1_000_000;

    async fn sleep(resolver: &Resolver, millis: u64) -> Result<()> {
        Sleep::new(resolver.clock.clone(), Duration::from_millis(millis)).await;
        Ok(())
    }

    async fn look_up(resolver: &Resolver, millis: u64) -> Result<()> {
        resolver.time_lookup(&Host::Tcp("db".into(), 1), sleep(resolver, millis).map(Ok)).await?
    }

    /// Returns after how many milliseconds `connect` ends, and how.
    fn run(timeout: ConnectTimeout, connect: impl AsyncFn(&Resolver) -> Result<()>) -> (u64, &'static str) {
        let clock = ManualClock::new();
        let resolver = Resolver::new(clock.clone(), timeout);
        let mut connecting = pin!(resolver.connect_within(timeout.limit(), connect(&resolver)));
        for millis in (0..60_000).step_by(100) {
            match connecting.as_mut().now_or_never() {
                Some(Some(Ok(()))) => return (millis, "connected"),
                Some(Some(Err(error))) if error.to_string().contains("db:1: DNS") => return (millis, "DNS"),
                Some(Some(Err(error))) => panic!("{error}"),
                Some(None) => return (millis, "timed out"),
                None => clock.advance(Duration::from_millis(100)),
            }
        }
        panic!("the connect has no limit");
    }

    fn connect(timeout: ConnectTimeout, lookup: u64, login: u64) -> (u64, &'static str) {
        run(timeout, async |resolver| {
            look_up(resolver, lookup).await?;
            sleep(resolver, login).await
        })
    }

    #[test]
    fn only_lookups_extend_the_default_timeout() {
        let default = ConnectTimeout::default();
        assert_eq!(connect(default, 5100, 4900), (10_000, "connected"));
        assert_eq!(connect(default, 5100, NEVER), (10_100, "timed out"));
        assert_eq!(connect(default, 0, NEVER), (5000, "timed out"));
        assert_eq!(connect(default, NEVER, 0), (7500, "DNS"));
    }

    #[test]
    fn explicit_timeout_is_the_total() {
        let total = |seconds| Duration::from_secs(seconds).into();
        assert_eq!(connect(total(5), 5100, 0), (5000, "DNS"));
        assert_eq!(connect(total(5), 3000, 3000), (5000, "timed out"));
        assert_eq!(connect(total(20), 15_000, 1000), (16_000, "connected"));
        let redirected = async |resolver: &Resolver| {
            sleep(resolver, 1000).await?;
            look_up(resolver, NEVER).await
        };
        assert_eq!(run(total(5), redirected), (5000, "DNS"));
    }

    #[test]
    fn concurrent_lookups_count_once_and_cancelled_ones_stop_counting() {
        let connect = async |resolver: &Resolver| {
            let both = try_join(look_up(resolver, 2000), look_up(resolver, NEVER));
            within(&resolver.clock, Duration::from_secs(3), both).await;
            sleep(resolver, NEVER).await
        };
        assert_eq!(run(ConnectTimeout::default(), connect), (8000, "timed out"));
    }

    #[test]
    fn pool_restarts_its_callers_only_during_its_own_slow_lookups() {
        let restarts = std::cell::Cell::new(0);
        run(ConnectTimeout::default(), async |resolver| {
            let pool = crate::unstable::PoolLookups::default();
            let connect = async {
                pool.count(look_up(resolver, 50)).await?;
                look_up(resolver, 1000).await?;
                assert_eq!(restarts.get(), 0);
                pool.count(look_up(resolver, 5050)).await?;
                pool.count(sleep(resolver, NEVER)).await
            };
            tokio::select! {
                biased;
                connected = connect => connected,
                never = pool.while_pending(&resolver.clock, || restarts.set(restarts.get() + 1)) => match never {},
            }
        });
        assert_eq!(restarts.get(), 50);
    }

    #[test]
    fn lookups_in_a_row_extend_the_timeout_up_to_a_bound() {
        let in_a_row = |count| {
            run(ConnectTimeout::default(), async |resolver| {
                for _ in 0..count {
                    look_up(resolver, 5100).await?;
                }
                Ok(())
            })
        };
        assert_eq!(in_a_row(2), (10_200, "connected"));
        assert_eq!(in_a_row(100), (20_000, "DNS"));
    }
}
