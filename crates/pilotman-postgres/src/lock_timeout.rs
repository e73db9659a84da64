//! Limits how long a request waits for a lock on a table or a sequence.
//!
//! The limit is half a heartbeat, so that a blocked request fails before a missed heartbeat ends the session and its
//! holds. The server's `lock_timeout` applies to each wait separately. So it is set before each wait, to what is left of
//! the limit.

use std::sync::atomic::Ordering;

use futures_util::future::join;
use pilotman_core::clock::Time;

use crate::session::PostgresSession;
use crate::tokens::NOW_MICROS;

/// The session setting with the server's time at the start of the latest batch.
const BATCH_START_SETTING: &str = "pilotman.batch";
/// The server's time when the current request arrived, in microseconds since 1970.
const REQUEST_START_MICROS: &str = "(extract(epoch from pg_catalog.statement_timestamp())*1000000)::int8";

impl PostgresSession {
    fn lock_timeout_millis(&self) -> u128 {
        (self.connector.postgres.sessions.heartbeat / 2).as_millis().clamp(1, i32::MAX as u128)
    }

    /// Returns an expression that sets `lock_timeout` for a request's first wait, until the transaction ends.
    pub(crate) fn lock_timeout_sql(&self) -> String {
        if self.shares_lock_timeout() {
            return self.remaining_lock_timeout_sql();
        }
        // A literal costs the server less, and most requests wait at most once.
        set_lock_timeout(&format!("'{}'", self.lock_timeout_millis()))
    }

    /// Returns such an expression for a later wait.
    pub(crate) fn remaining_lock_timeout_sql(&self) -> String {
        let limit = self.lock_timeout_millis();
        let start = if self.shares_lock_timeout() {
            &format!("nullif(pg_catalog.current_setting('{BATCH_START_SETTING}',true),'')::int8")
        } else {
            REQUEST_START_MICROS
        };
        set_lock_timeout(&format!("greatest(1,{limit}-greatest(0,{NOW_MICROS}-{start})/1000)::text"))
    }

    pub(crate) fn shares_lock_timeout(&self) -> bool {
        self.shares_lock_timeout.load(Ordering::Relaxed)
    }

    /// Runs a batch that `began` earlier. If it `may_wait`, all its statements get one limit, unless it is a part of a
    /// batch that has one.
    pub(crate) async fn with_shared_lock_timeout<F: Future>(&self, may_wait: bool, began: Time, batch: F) -> F::Output {
        if !may_wait || self.shares_lock_timeout() {
            return batch.await;
        }
        let elapsed = self.connector.environment.now().since(began);
        let start = format!("({NOW_MICROS}-'{}'::int8)::text", elapsed.as_micros());
        let sql = format!("select pg_catalog.set_config('{BATCH_START_SETTING}',{start},false)");

        self.shares_lock_timeout.store(true, Ordering::Relaxed);
        // If the session has failed, the batch's own statements report that.
        let (_, results) = join(self.query(&sql), batch).await;
        self.shares_lock_timeout.store(false, Ordering::Relaxed);
        results
    }
}

fn set_lock_timeout(millis: &str) -> String {
    format!("pg_catalog.set_config('lock_timeout',{millis},true)")
}
