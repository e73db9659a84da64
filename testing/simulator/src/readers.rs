//! Services that take a read lock for each request, beside a few writers. Their lines are long enough to share holds.

use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Lock, Primitive};

use crate::history::Mode;
use crate::plan::WORK_END;
use crate::workload::Program;
use crate::world::ms;

/// The readers of each process. A line needs nine to share a hold.
const READERS: usize = 16;

impl Program {
    pub(crate) fn reader_tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        // Only readers with the same options share a hold.
        let mut options = self.locks.default_options();
        options.token = self.world.chance(60);
        options.without_token = self.world.chance(50);
        options.retry_unreachable = self.world.chance(10);
        options.hold_at_most = self.world.chance(10).then_some(ms(1000));
        let locks = self.locks.with_options(options);

        let mut tasks: Vec<BoxFuture<'static, ()>> = Vec::new();
        for _ in 0..READERS {
            tasks.push(Box::pin(self.clone().repeat(locks.lock("rw", Primitive::Read), Mode::Read, ms(500))));
        }
        tasks.push(Box::pin(self.clone().repeat(locks.lock("rw", Primitive::Write), Mode::Exclusive, ms(4000))));
        tasks
    }

    /// Leaves out the timeouts that a short line uses up, because that is served one by one. Few calls are single
    /// attempts, which share nothing, and would use up a store's capacity.
    fn choose_service_limit(&self) -> Option<Duration> {
        match self.world.below(40) {
            0 => Some(Duration::ZERO),
            // With the time for a late reply, these can end while the caller waits for its grant or its token.
            1..10 => Some(ms(1)),
            10..20 => Some(self.plan.lease * 10),
            _ => None,
        }
    }

    async fn repeat(self, lock: Lock, mode: Mode, longest_pause: Duration) {
        loop {
            self.sleep(self.world.up_to(longest_pause)).await;
            if self.world.now() >= WORK_END {
                break;
            }
            self.acquire_and_hold(&lock, mode, self.choose_service_limit()).await;
        }
        self.sleep_until(self.last_round).await;
        self.acquire_and_hold(&lock, mode, None).await;
    }
}
