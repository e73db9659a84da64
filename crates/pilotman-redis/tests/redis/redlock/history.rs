//! Records the intervals in which clients believed that they held a lock, and checks them for overlaps.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_core::{Guard, Held};

use crate::common::{considers_held, ms};

/// The history of one lock.
#[derive(Clone, Default)]
pub(crate) struct History(Arc<Mutex<Vec<HoldInterval>>>);

/// An interval in which a client certainly believed that it held the lock.
#[derive(Debug, Clone)]
struct HoldInterval {
    client: String,
    token: u64,
    from: Instant,
    until: Instant,
}

/// Extends a holder's interval.
pub(crate) struct HoldTracker {
    history: History,
    index: usize,
    held: Held,
}

impl History {
    /// Starts an interval. Call it as soon as the acquire returns.
    pub(crate) fn acquired(&self, client: &str, guard: &Guard) -> HoldTracker {
        let from = Instant::now();
        let token = guard.token().expect("a quorum has tokens");
        let mut intervals = self.0.lock().unwrap();
        intervals.push(HoldInterval { client: client.to_owned(), token, from, until: from });
        HoldTracker { history: self.clone(), index: intervals.len() - 1, held: guard.held() }
    }

    /// Asserts that no intervals overlap and that tokens increase.
    #[track_caller]
    pub(crate) fn check(&self) {
        if let Some(violation) = self.violation() {
            panic!("{violation}");
        }
    }

    pub(crate) fn violation(&self) -> Option<String> {
        let mut intervals = self.0.lock().unwrap().clone();
        intervals.sort_by_key(|interval| interval.from);
        intervals.windows(2).find_map(|pair| {
            let [one, next] = pair else { return None };
            if one.until > next.from {
                let overlap = one.until - next.from;
                return Some(format!(
                    "{} and {} both held it for {overlap:?}: {one:?} {next:?}",
                    one.client, next.client
                ));
            }
            (one.token >= next.token).then(|| format!("the token does not increase: {one:?} {next:?}"))
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

impl HoldTracker {
    /// Returns whether the holder believes that it still has the lock. If so, extends the interval. The time is read
    /// before that check, so the interval is never too long.
    pub(crate) fn considers_held(&self) -> bool {
        let now = Instant::now();
        let considers_held = considers_held(&self.held);
        if considers_held {
            let mut intervals = self.history.0.lock().unwrap();
            let until = &mut intervals[self.index].until;
            *until = now.max(*until);
        }
        considers_held
    }

    /// Keeps extending the interval for `duration`, or until the hold is lost. Returns whether the lock is still held.
    pub(crate) async fn hold_for(&self, duration: Duration) -> bool {
        let start = Instant::now();
        while self.considers_held() {
            if start.elapsed() >= duration {
                return true;
            }
            tokio::time::sleep(ms(1)).await;
        }
        false
    }
}

#[test]
fn history_check_detects_violations() {
    let start = Instant::now();
    let interval = |client: &str, token, from, until| HoldInterval {
        client: client.to_owned(),
        token,
        from: start + ms(from),
        until: start + ms(until),
    };
    let violation_in = |intervals: Vec<HoldInterval>| History(Arc::new(Mutex::new(intervals))).violation();
    assert_eq!(violation_in(vec![interval("b", 2, 10, 20), interval("a", 1, 0, 10)]), None);
    assert!(violation_in(vec![interval("a", 1, 0, 11), interval("b", 2, 10, 20)]).unwrap().contains("both"));
    assert!(violation_in(vec![interval("a", 2, 0, 5), interval("b", 2, 10, 20)]).unwrap().contains("token"));
}
