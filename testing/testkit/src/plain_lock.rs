//! Imitates lock clients in other languages, which poll instead of joining a queue.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::servers::redis::{Client, Node, Reply};

/// Looks like the random id of a lock library, so that pilotman doesn't take it for cached data.
const VALUE: &str = "fedcba9876543210fedcba9876543210";

/// How long [`PlainLock::poll`] holds the lock each time.
const HOLD_TIME: Duration = Duration::from_millis(20);
/// The range of the pause between two attempts, in seconds. Pauses are uniformly distributed.
const MIN_SLEEP: f64 = 0.010;
const MAX_SLEEP: f64 = 0.800;

/// A minimal polling client for a Redis key or a lock file.
#[derive(Debug)]
pub enum PlainLock {
    /// Clients of the nodes, and a key. To lock is to set the key, with an expiry, on a majority of the nodes.
    Redis(Vec<Client>, String),
    /// An exclusive `flock`.
    File(File),
}

impl PlainLock {
    /// Uses a key on these nodes.
    ///
    /// # Errors
    ///
    /// Fails if a node doesn't accept a connection.
    pub fn redis<'a>(nodes: impl IntoIterator<Item = &'a Node>, key: &str) -> io::Result<Self> {
        Ok(Self::Redis(nodes.into_iter().map(Node::connect).collect::<io::Result<_>>()?, key.to_owned()))
    }

    /// Uses an existing lock file.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be opened.
    pub fn file(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self::File)
    }

    /// Makes one attempt, and returns whether it acquired the lock.
    ///
    /// # Errors
    ///
    /// Fails if a server or the file system fails.
    pub fn try_acquire(&mut self) -> io::Result<bool> {
        match self {
            Self::File(file) => match file.try_lock() {
                Ok(()) => Ok(true),
                Err(TryLockError::WouldBlock) => Ok(false),
                Err(TryLockError::Error(error)) => Err(error),
            },
            Self::Redis(nodes, key) => {
                let mut taken = Vec::new();
                for node in nodes.iter_mut() {
                    let set = node.call(&["SET", key, VALUE, "NX", "PX", "30000"])?;
                    taken.push(set != Reply::Nil);
                }
                let has_quorum = taken.iter().filter(|taken| **taken).count() > nodes.len() / 2;
                if !has_quorum {
                    self.release()?;
                }
                Ok(has_quorum)
            }
        }
    }

    /// Releases the lock if this client holds it.
    ///
    /// # Errors
    ///
    /// Fails if a server or the file system fails.
    pub fn release(&mut self) -> io::Result<()> {
        const SCRIPT: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])";
        match self {
            Self::File(file) => file.unlock(),
            Self::Redis(nodes, key) => {
                nodes.iter_mut().try_for_each(|node| node.call(&["EVAL", SCRIPT, "1", key, VALUE]).map(drop))
            }
        }
    }

    /// Repeatedly tries to acquire the lock, holds it briefly and releases it, until `time` has passed. Returns the
    /// number of acquisitions. `while_held` runs at the start and end of each hold.
    ///
    /// # Errors
    ///
    /// Fails if a server or the file system fails.
    pub fn poll(&mut self, time: Duration, mut while_held: impl FnMut()) -> io::Result<usize> {
        let (start, mut holds, mut fraction) = (Instant::now(), 0, 0.5);
        while start.elapsed() < time {
            // Modulo 1, multiples of the golden ratio are evenly distributed, so they can replace random numbers.
            fraction = (fraction + 0.618_034) % 1.0;
            sleep(Duration::from_secs_f64(MIN_SLEEP + fraction * (MAX_SLEEP - MIN_SLEEP)));
            if self.try_acquire()? {
                while_held();
                sleep(HOLD_TIME);
                while_held();
                holds += 1;
                self.release()?;
            }
        }
        Ok(holds)
    }
}
