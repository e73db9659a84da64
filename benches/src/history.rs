//! The history of a lock's holds across processes, and statistics derived from it.

use std::time::Duration;

use crate::{Failure, milliseconds};

/// One hold. Times come from the system-wide monotonic clock.
#[derive(Debug, Clone, Copy)]
pub struct Hold {
    /// The index of the holder's process.
    pub process: usize,
    /// When the acquire was called.
    pub requested: Duration,
    /// When the acquire returned.
    pub acquired: Duration,
    /// When the release was called.
    pub released: Duration,
    /// The fencing token, or 0 if there is none.
    pub token: u64,
}

impl Hold {
    /// Serializes the hold, without its process index.
    pub fn to_line(&self) -> String {
        let Self { requested, acquired, released, token, .. } = self;
        format!("{} {} {} {token}", requested.as_nanos(), acquired.as_nanos(), released.as_nanos())
    }

    /// Parses the output of [`Self::to_line`].
    ///
    /// # Errors
    ///
    /// If the line is malformed.
    pub fn parse(process: usize, line: &str) -> Result<Self, Failure> {
        let numbers: Vec<u64> = line.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        let [requested, acquired, released, token] = numbers[..] else {
            return Err(format!("malformed worker output: {line:?}").into());
        };
        let [requested, acquired, released] = [requested, acquired, released].map(Duration::from_nanos);
        Ok(Self { process, requested, acquired, released, token })
    }
}

/// The latencies in a history, in milliseconds.
#[derive(Debug, Default)]
pub struct Summary {
    /// Cross-process hand-offs, from the start of a release to the return of the next acquire.
    pub cross_process: Vec<f64>,
    /// Hand-offs within one process.
    pub same_process: Vec<f64>,
    /// How long each acquire took.
    pub waits: Vec<f64>,
}

impl Summary {
    /// Summarizes a history. Leaves out the last `tail` holds, because contention drops as tasks finish.
    ///
    /// # Errors
    ///
    /// If two holds overlap or a token decreases.
    pub fn of(mut holds: Vec<Hold>, tail: usize) -> Result<Self, Failure> {
        holds.sort_by_key(|hold| hold.acquired);
        let mut summary = Self::default();
        for pair in holds.windows(2) {
            let [before, after] = pair else { continue };
            if after.acquired < before.released {
                return Err(format!("overlapping holds: {before:?} and {after:?}").into());
            }
            if after.token < before.token {
                return Err(format!("the token decreased: {before:?} and {after:?}").into());
            }
        }
        holds.truncate(holds.len().saturating_sub(tail));
        for pair in holds.windows(2) {
            let [before, after] = pair else { continue };
            let gap = milliseconds(after.acquired - before.released);
            if before.process == after.process { &mut summary.same_process } else { &mut summary.cross_process }
                .push(gap);
        }
        summary.waits = holds.iter().map(|hold| milliseconds(hold.acquired.saturating_sub(hold.requested))).collect();
        Ok(summary)
    }

    /// Adds the samples of another run.
    pub fn append(&mut self, mut other: Self) {
        self.cross_process.append(&mut other.cross_process);
        self.same_process.append(&mut other.same_process);
        self.waits.append(&mut other.waits);
    }

    /// Returns the mean wait, or NaN if there were no holds.
    pub fn mean_wait(&self) -> f64 {
        self.waits.iter().sum::<f64>() / self.waits.len() as f64
    }

    /// Returns the longest wait, or 0 if there were no holds.
    pub fn longest_wait(&self) -> f64 {
        self.waits.iter().copied().fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(process: usize, requested: u64, acquired: u64, released: u64, token: u64) -> Hold {
        let [requested, acquired, released] = [requested, acquired, released].map(Duration::from_millis);
        Hold { process, requested, acquired, released, token }
    }

    #[test]
    fn gaps_are_computed_in_acquire_order() {
        let holds = vec![hold(1, 0, 20, 30, 2), hold(0, 0, 5, 10, 1), hold(1, 25, 34, 40, 2), hold(0, 0, 50, 60, 3)];
        let summary = Summary::of(holds.clone(), 0).unwrap();
        assert_eq!(
            (summary.cross_process.as_slice(), summary.same_process.as_slice()),
            (&[10.0, 10.0][..], &[4.0][..])
        );
        assert_eq!(summary.waits, [5.0, 20.0, 9.0, 50.0]);
        assert_eq!((summary.mean_wait(), summary.longest_wait()), (21.0, 50.0));
        assert_eq!(Summary::of(holds, 2).unwrap().waits, [5.0, 20.0]);
    }

    #[test]
    fn overlapping_holds_and_decreasing_tokens_are_rejected() {
        assert!(Summary::of(vec![hold(0, 0, 5, 10, 1), hold(1, 0, 9, 12, 2)], 0).is_err());
        assert!(Summary::of(vec![hold(0, 0, 5, 10, 2), hold(1, 0, 11, 12, 1)], 0).is_err());
    }

    #[test]
    fn hold_serialization_round_trips() {
        let parsed = Hold::parse(3, &hold(0, 1, 2, 3, 4).to_line()).unwrap();
        assert_eq!((parsed.process, parsed.to_line()), (3, "1000000 2000000 3000000 4".to_owned()));
        assert!(Hold::parse(0, "1 2 3").is_err() && Hold::parse(0, "a b c d").is_err());
    }
}
