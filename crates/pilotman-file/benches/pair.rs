//! Benchmarks an uncontended acquire and release through the backend, compared with calling `flock` directly.

#[cfg(unix)]
#[allow(unused_imports, reason = "the tests use more of the module")]
#[path = "../tests/file/common/mod.rs"]
mod common;

#[cfg(unix)]
fn main() {
    use std::time::{Duration, Instant};

    use common::Lock;
    use pilotman_core::Primitive;
    use rustix::fs::{FlockOperation, flock, fstat};

    /// The number of acquire-and-release pairs in one round.
    const PAIRS: u32 = 200;
    const ROUNDS: usize = 500;

    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = std::fs::File::create(directory.path().join("bare")).expect("a file");
    let permits = |count: u32| Primitive::Permit(count.try_into().expect("not zero"));
    let pair = |lock: Lock| move || drop(lock.release(&lock.take()));
    let pair_for = |primitive| pair(common::lock(directory.path(), "bench", primitive));
    let lock_file = || flock(&file, FlockOperation::NonBlockingLockExclusive).expect("it is free");
    let unlock_file = || flock(&file, FlockOperation::Unlock).expect("it is held");
    type Case<'a> = (&'static str, Box<dyn FnMut() + 'a>);
    let mut cases: Vec<Case<'_>> = vec![
        ("bare flock pair", Box::new(|| (lock_file(), unlock_file()).0)),
        (
            "the same with an fstat",
            Box::new(|| {
                lock_file();
                std::hint::black_box(fstat(&file).expect("it is open"));
                unlock_file();
            }),
        ),
        ("mutex", Box::new(pair_for(Primitive::Mutex))),
        ("read", Box::new(pair_for(Primitive::Read))),
        ("write", Box::new(pair_for(Primitive::Write))),
        ("permit of 5", Box::new(pair_for(permits(5)))),
        ("permit of 1 000 000", Box::new(pair_for(permits(1_000_000)))),
        ("mutex with token", Box::new(pair(common::fenced(directory.path(), "bench", Primitive::Mutex)))),
    ];
    // Takes the best of many short, interleaved rounds, so that background load affects all cases equally.
    let mut best = vec![Duration::MAX; cases.len()];
    for _ in 0..ROUNDS {
        for (number, (_, work)) in cases.iter_mut().enumerate() {
            let start = Instant::now();
            (0..PAIRS).for_each(|_| work());
            best[number] = best[number].min(start.elapsed() / PAIRS);
        }
    }
    for ((name, _), time) in cases.iter().zip(&best) {
        println!("{name:<28}{:>6} ns  {:.2} ×", time.as_nanos(), time.as_secs_f64() / best[0].as_secs_f64());
    }
}

#[cfg(not(unix))]
fn main() {}
