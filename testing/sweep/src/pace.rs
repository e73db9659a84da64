//! Runs cases side by side. They mostly wait, but an overloaded machine would add timeouts to the one break.

use std::num::NonZero;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// A case starts after this many samples that found an idle processor.
const IDLE_SAMPLES: usize = 3;

/// The longest pause between two starts, so that the sweep also ends on a machine that is never idle.
const LONGEST_PAUSE: Duration = Duration::from_millis(400);

/// Maps the items on up to `jobs` threads, and returns the results in the items' order.
pub(crate) fn map<T: Sync, R: Send>(items: &[T], jobs: usize, work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let queue = Mutex::new(items.iter().enumerate());
    let next = || queue.lock().expect("no wait panics").next().inspect(|_| wait_for_idle_processor());
    let worker = || Vec::from_iter(std::iter::from_fn(&next).map(|(index, item)| (index, work(item))));
    let mut results: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.min(items.len())).map(|_| scope.spawn(worker)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no case panics")).collect()
    });
    results.sort_by_key(|result| result.0);
    results.into_iter().map(|result| result.1).collect()
}

fn wait_for_idle_processor() {
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    let (start, mut idle_samples) = (Instant::now(), 0);
    while idle_samples < IDLE_SAMPLES && start.elapsed() < LONGEST_PAUSE {
        thread::sleep(SAMPLE_INTERVAL);
        // The count includes this thread.
        idle_samples += usize::from(runnable_threads().is_some_and(|count| count <= processors));
    }
}

fn runnable_threads() -> Option<usize> {
    fs::read_to_string("/proc/loadavg").ok()?.split([' ', '/']).nth(3)?.parse().ok()
}
