//! Limits the holds on TiDB.
//!
//! TiDB keeps each lock in a transaction of its own. When that is older than `max-txn-ttl`, [others can take the lock],
//! although the holder's session goes on. The transaction begins with the `GET_LOCK`, so a wait counts too.
//!
//! [others can take the lock]: https://github.com/pingcap/tidb/issues/58625

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pilotman_core::LossReason;
use pilotman_core::backend::Finding;
use pilotman_session::HoldLimit;

use crate::variables::Variables;

const DEFAULT_TTL: Duration = Duration::from_secs(3600);

/// The `max-txn-ttl` of the TiDB servers that a client has logged in to. The nodes of a cluster can differ, so the
/// shortest counts.
#[derive(Default)]
pub(crate) struct TidbLimit(Mutex<Option<Duration>>);

impl TidbLimit {
    /// Records the setting of a new session's server, if that is TiDB.
    pub(crate) fn note_login(&self, version: &str, variables: Option<&Variables>) {
        // Hosted services hide the configuration.
        let configured = variables.and_then(|variables| parse_ttl(variables.get("tidb_config")?));
        let found = configured.or(version.contains("-TiDB-").then_some(DEFAULT_TTL));
        let mut shortest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *shortest = shortest.iter().copied().chain(found).min();
    }

    fn ttl(&self) -> Option<Duration> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how long a hold lasts: 55 minutes by default. That leaves a minute for the wait's last statement, and
    /// four for the holder to stop.
    pub(crate) fn hold_limit(&self) -> Option<HoldLimit> {
        let reason =
            LossReason::Other("TiDB is about to free it, because it has been held for almost max-txn-ttl".into());
        Some(HoldLimit { duration: self.ttl()? / 12 * 11, reason })
    }

    /// Returns how many seconds one statement may wait for a lock: a minute by default.
    pub(crate) fn wait_seconds(&self) -> Option<u64> {
        Some((self.ttl()? / 60).as_secs().max(1))
    }

    pub(crate) fn finding(&self, version: &str) -> Option<Finding> {
        let minutes = self.hold_limit()?.duration.as_secs() / 60;
        let text = format!("{version}: a hold is lost after {minutes} minutes, because TiDB frees it soon after");
        Some(Finding::warning("version", text).advice("for longer holds, raise max-txn-ttl, or use scope=lease"))
    }
}

/// Finds the setting in the server's configuration, which is JSON. Its unit is milliseconds.
fn parse_ttl(config: &str) -> Option<Duration> {
    let (_, rest) = config.split_once("\"max-txn-ttl\":")?;
    let digits = rest.trim_start().split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok().map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_lasts_55_minutes_if_tidb_hides_its_setting() {
        let limit = TidbLimit::default();
        limit.note_login("9.7.4", None);
        assert!(limit.hold_limit().is_none() && limit.wait_seconds().is_none());
        limit.note_login("8.0.11-TiDB-v8.5.0", None);
        assert_eq!(limit.hold_limit().unwrap().duration, Duration::from_secs(55 * 60));
        assert_eq!(limit.wait_seconds(), Some(60));
    }
}
