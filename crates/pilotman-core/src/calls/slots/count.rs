//! The rule for the number of slots.
//!
//! More slots lengthen the server's queue, and a renewal has to pass that queue within its timeout. So the number grows
//! only while answers are quick, and shrinks long before they come too late.

use std::time::Duration;

/// A quiet program never needs more.
const INITIAL: usize = 64;
/// Keeps the line moving even on a server that is slow for reasons of its own.
const FEWEST: usize = 16;
/// A delay above a quarter of the timeout is slow. That leaves a renewal room for a queue four times as long.
const SLOW_DIVISOR: u32 = 4;
/// A delay below an eighth of the timeout is quick. Between quick and slow, the number stays, so it doesn't oscillate.
const QUICK_DIVISOR: u32 = 8;
/// At most an eighth of the timeout counts as distance. Otherwise a server that is always overloaded would look far.
const DISTANCE_DIVISOR: u32 = 8;

/// A request that has had a slot.
#[derive(Clone, Copy)]
pub(crate) struct EndedRequest {
    pub(crate) took: Duration,
    pub(crate) timeout: Duration,
    pub(crate) is_answered: bool,
}

/// How many requests may be in flight.
pub(crate) struct SlotCount {
    current: usize,
    fewest: usize,
    most: usize,
    /// The quickest answer so far. That time is due to the server's distance, and not to its load.
    quickest_answer: Duration,
    /// How long the last answer took while callers stood in line, or a longer wait in vain since.
    answer_time: Duration,
}

impl SlotCount {
    pub(crate) fn fixed(count: usize) -> Self {
        Self { current: count, fewest: count, most: count, quickest_answer: Duration::MAX, answer_time: Duration::ZERO }
    }

    /// Returns a number that follows the server's speed, up to the size of the backend's batches.
    pub(crate) fn adaptive(batch_size: usize) -> Self {
        Self { fewest: FEWEST, most: batch_size.max(INITIAL), ..Self::fixed(INITIAL) }
    }

    pub(crate) fn get(&self) -> usize {
        self.current
    }

    pub(crate) fn answer_time(&self) -> Duration {
        self.answer_time
    }

    /// Learns from a request. Without a line, nobody lacks a slot, so it says nothing about their number.
    #[inline]
    pub(crate) fn note(&mut self, request: EndedRequest, has_line: bool) {
        if request.is_answered {
            self.quickest_answer = self.quickest_answer.min(request.took);
        }
        if has_line {
            self.adjust(request);
        }
    }

    fn adjust(&mut self, request: EndedRequest) {
        // If every caller gives up before its answer, only that shows how long an answer takes.
        self.answer_time = if request.is_answered { request.took } else { self.answer_time.max(request.took) };
        let distance = self.quickest_answer.min(request.timeout / DISTANCE_DIVISOR);
        let delay = request.took.saturating_sub(distance);
        if delay > request.timeout / SLOW_DIVISOR {
            self.current = self.fewest.max(self.current - 1);
        } else if request.is_answered && delay < request.timeout / QUICK_DIVISOR {
            self.current = self.most.min(self.current + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer_after(millis: u64) -> EndedRequest {
        EndedRequest { took: Duration::from_millis(millis), timeout: Duration::from_millis(800), is_answered: true }
    }

    #[test]
    fn number_follows_the_delay_beyond_the_distance() {
        let unanswered = |millis| EndedRequest { is_answered: false, ..answer_after(millis) };
        for (distance, request, expected) in [
            (0, answer_after(99), 65),
            (0, answer_after(100), 64),
            (0, answer_after(200), 64),
            (0, answer_after(201), 63),
            (50, answer_after(149), 65),
            (400, answer_after(400), 63),
            (0, unanswered(1), 64),
            (0, unanswered(800), 63),
        ] {
            let mut count = SlotCount::adaptive(100);
            count.note(answer_after(distance), false);
            count.note(request, true);
            assert_eq!(count.get(), expected, "{:?} at a distance of {distance} ms", request.took);
        }
    }

    #[test]
    fn number_stays_within_its_bounds() {
        let mut count = SlotCount::adaptive(100);
        for (millis, bound) in [(1, 100), (700, 16)] {
            for _ in 0..200 {
                count.note(answer_after(millis), true);
            }
            assert_eq!(count.get(), bound);
        }
    }
}
