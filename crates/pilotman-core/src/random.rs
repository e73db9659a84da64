//! An injectable random source. Attempt ids must be unguessable, but simulations need repeatable jitter.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::backend::BackendError;
use crate::{Error, Result};

/// A source of randomness.
pub trait Random: fmt::Debug + Send + Sync + 'static {
    /// Returns 64 random bits.
    fn next(&self) -> u64;

    /// Checks that the source works. The engine calls this before it creates an id that must be unguessable.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) if the system provides no randomness.
    fn check(&self) -> Result<()> {
        Ok(())
    }
}

/// The operating system's generator. If it is unavailable, [`check`](Random::check) fails, and [`next`](Random::next)
/// returns distinct but guessable numbers.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemRandom(());

impl SystemRandom {
    /// Returns a handle to the generator. All handles are equivalent.
    pub fn new() -> Self {
        Self::default()
    }
}

/// Caches a successful check: once the system generator works, it keeps working.
static IS_AVAILABLE: AtomicBool = AtomicBool::new(false);

impl Random for SystemRandom {
    fn next(&self) -> u64 {
        getrandom::u64().unwrap_or_else(|_| fallback_number())
    }

    fn check(&self) -> Result<()> {
        if IS_AVAILABLE.load(Ordering::Relaxed) {
            return Ok(());
        }
        getrandom::u64().map_err(|error| {
            Error::unsent(format!("can't get random numbers from the operating system: {error}"))
                .with_advice("allow the getrandom system call, or make /dev/urandom readable")
        })?;
        IS_AVAILABLE.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns a fallback number derived from the time, the process id and a counter.
fn fallback_number() -> u64 {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
    let call = CALLS.fetch_add(1, Ordering::Relaxed);
    mix(time ^ mix(u64::from(std::process::id()) << 32 ^ call))
}

/// The last step of SplitMix64: a bijection, so that different numbers stay different.
fn mix(number: u64) -> u64 {
    let z = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A deterministic generator (SplitMix64). For tests only: its output is predictable.
#[derive(Debug)]
pub struct SeededRandom(Mutex<u64>);

impl SeededRandom {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(seed))
    }
}

impl Random for SeededRandom {
    fn next(&self) -> u64 {
        let mut state = self.0.lock().unwrap();
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(*state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ErrorKind, Locks};
    use std::sync::Arc;

    #[derive(Debug)]
    struct FailingRandom;

    impl Random for FailingRandom {
        fn next(&self) -> u64 {
            fallback_number()
        }

        fn check(&self) -> Result<()> {
            Err(Error::unavailable("can't get random numbers from the operating system"))
        }
    }

    #[test]
    fn acquire_without_randomness_is_an_error() {
        let locks = Locks::builder(crate::memory::MemoryBackend::new()).random(Arc::new(FailingRandom)).build();
        for acquire in [
            pollster::block_on(locks.mutex("a").acquire()).map(Some),
            pollster::block_on(locks.mutex("a").try_acquire()),
        ] {
            assert_eq!(acquire.unwrap_err().kind(), ErrorKind::Unavailable);
        }
    }

    #[test]
    fn fallback_numbers_are_distinct() {
        SystemRandom::new().check().unwrap();
        let numbers: std::collections::HashSet<_> = (0..1000).map(|_| fallback_number()).collect();
        assert_eq!(numbers.len(), 1000);
    }
}
