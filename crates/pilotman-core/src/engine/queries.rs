//! Merges simultaneous calls that only read, such as `inspect`, by [the usual rule](crate::calls::merging).

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Engine;
use crate::calls::merging::{Merger, Role};
use crate::{Error, ErrorKind, Result};

/// How long a call waits for another one's request to a near server. One that gets no answer must not hold it up.
const MIN_PATIENCE: Duration = Duration::from_millis(250);
/// The same for a distant server. The call may wait for two requests, each of which may be behind another.
const PATIENCE_IN_ROUND_TRIPS: u32 = 6;

/// The calls that ask about a `K`, and get a `T`.
pub(crate) type Queries<K, T> = Arc<Merger<K, oneshot::Sender<Result<T>>>>;

impl Engine {
    /// Returns the answer of `query`, or of an equal query that begins after this call.
    pub(crate) async fn merge_query<K, T>(
        self: &Arc<Self>,
        queries: &Queries<K, T>,
        key: K,
        query: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T>
    where
        K: Hash + Eq + Clone + Send + 'static,
        T: Clone + Send + 'static,
    {
        // Boxed, because each of the two paths would keep a copy.
        let query = Box::pin(query);
        // Where requests don't wait for each other, a party would only add a round trip.
        if !self.tuning.queues_single_attempts {
            return query.await;
        }
        self.check_not_forked()?;
        let (reply, answer) = oneshot::channel();
        match queries.enter(key, reply) {
            Role::Alone(_turn) => return query.await,
            Role::Guest => {}
            Role::Host(host) => {
                let (clock, patience) = (self.clock.clone(), self.patience_with_others(self.operation_timeout()));
                // The party must not depend on this caller, whose future may be dropped or left unpolled.
                self.spawn(async move {
                    let (party, _turn) = host.gather(&clock, patience).await;
                    let answer = query.await;
                    for reply in party {
                        // The caller may have left.
                        let _ = reply.send(answer.clone());
                    }
                })?;
            }
        }
        answer.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Closed, "the I/O runtime has shut down")))
    }

    /// Returns how long a call with this `timeout` waits for the requests of other calls, before it sends its own.
    pub(super) fn patience_with_others(&self, timeout: Duration) -> Duration {
        MIN_PATIENCE.max(self.pace.round_trip() * PATIENCE_IN_ROUND_TRIPS).min(timeout / 2)
    }
}
