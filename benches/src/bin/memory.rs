//! Measures the memory per held lock and the CPU use of idle locks.

#![allow(unsafe_code)] // `GlobalAlloc` is an unsafe trait.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicI64, Ordering};

/// Wraps the system allocator and counts the bytes in use.
struct CountingAllocator;

static IN_USE: AtomicI64 = AtomicI64::new(0);

// SAFETY: every call goes to the system's allocator unchanged; counting allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        let block = unsafe { System.alloc(layout) };
        if !block.is_null() {
            IN_USE.fetch_add(layout.size() as i64, Ordering::Relaxed);
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        IN_USE.fetch_sub(layout.size() as i64, Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`, and the block came from `System`.
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    measure_held_locks()?;
    measure_idle_cpu()
}

/// Measures the memory that 10 000 held locks use. The figure includes the guards, but not the names passed in.
#[cfg(unix)]
fn measure_held_locks() -> Result<(), pilotman_bench::Failure> {
    use pilotman::blocking::{Guard, Locks};
    const COUNT: usize = 10_000;

    let locks = Locks::connect("memory://")?;
    let names: Vec<String> = (0..COUNT).map(|number| format!("invoice:{number}")).collect();
    // Warm up, so that one-time allocations are not counted.
    pilotman_bench::release_blocking(locks.mutex("first").acquire()?)?;

    let before = IN_USE.load(Ordering::Relaxed);
    let guards: Vec<Guard> = names.iter().map(|name| locks.mutex(name).acquire()).collect::<Result<_, _>>()?;
    let while_held = IN_USE.load(Ordering::Relaxed);
    drop(guards);
    let after = IN_USE.load(Ordering::Relaxed);
    pilotman_bench::figure("held-lock", (while_held - before) as f64 / COUNT as f64, "B");
    pilotman_bench::figure("left-after-release", (after - before) as f64 / COUNT as f64, "B");
    Ok(())
}

/// Measures CPU use while previously used locks sit idle.
#[cfg(unix)]
fn measure_idle_cpu() -> Result<(), pilotman_bench::Failure> {
    use std::thread;
    use std::time::Duration;

    use pilotman_bench::{figure, milliseconds, processor_time};

    let directory = tempfile::tempdir()?;
    let memory = pollster::block_on(pilotman::Locks::connect("memory://"))?;
    let file = pollster::block_on(pilotman::Locks::connect(&format!("file://{}", directory.path().display())))?;
    for locks in [&memory, &file] {
        let mutex = locks.mutex("idle");
        let guard = pollster::block_on(mutex.acquire())?;
        let second_guard = pollster::block_on(mutex.try_acquire_for(Duration::from_millis(20)))?;
        assert!(second_guard.is_none(), "acquired a lock that is already held");
        drop(guard);
    }
    // Let the background cleanup finish first.
    thread::sleep(Duration::from_millis(500));
    let before = processor_time();
    thread::sleep(Duration::from_secs(2));
    figure("idle-cpu", milliseconds(processor_time() - before), "ms");
    Ok(())
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark needs a CPU clock, which this platform lacks");
    std::process::exit(1);
}
