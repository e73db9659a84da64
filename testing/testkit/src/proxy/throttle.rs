//! The schedule of a throttled proxy, which all its connections share.

use std::time::{Duration, Instant};

/// Long writes are cut into slices, so that the server answers the first requests of a pipeline before the last arrive.
const SLICES_PER_SECOND: usize = 200;

#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: usize,
    /// When the last reserved slice is due.
    busy_until: Instant,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: usize) -> Self {
        Self { bytes_per_second, busy_until: Instant::now() }
    }

    /// Reserves a turn for the first slice of `length` bytes. Returns the slice's length, and when to forward it.
    pub(super) fn reserve(&mut self, length: usize, read_at: Instant) -> (usize, Instant) {
        let length = length.min(self.bytes_per_second.div_ceil(SLICES_PER_SECOND));
        let cost = Duration::from_secs_f64(length as f64 / self.bytes_per_second as f64);
        // Counting from the read lets a thread that woke late catch up, so a busy machine doesn't lower the rate.
        self.busy_until = self.busy_until.max(read_at) + cost;
        (length, self.busy_until)
    }
}
