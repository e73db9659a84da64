//! Bounds the allocations of an uncontended acquire and release by name. The bound on bytes also bounds the futures
//! that the engine boxes. The memory and direct backends are tested here too, to share the counting allocator.
#![cfg(all(target_os = "linux", not(pilotman_portable)))]
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::Arc;
use std::task::Poll;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, DirectBackend, Environment, Holding, LocalBackend, Outcome, Prepared, Released, Tuning,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, LockOptions, Locks, Result, Target};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;

/// The allocations and bytes that labels add to a pair: with one version of `metrics`, and with both.
const METRICS: [(usize, usize); 2] = [(4, 432), (8, 864)];

#[test]
fn memory_backend_allocates_little() {
    assert_pair_allocates_at_most(&Locks::memory(), 5, 768);
}

#[test]
fn file_backend_allocates_little() {
    let directory = tempfile::tempdir().unwrap();
    let locks = Locks::new(FileBackend::new(FileOptions::new(directory.path())).unwrap());
    assert_pair_allocates_at_most(&locks, 4, 640);
}

#[test]
fn direct_backend_allocates_little() {
    // Two of these are the time budgets of the acquire and the release.
    assert_pair_allocates_at_most(&Locks::new(Direct(MemoryBackend::new())), 14, 2304);
}

/// The limits on bytes leave some room, because the sizes of futures depend on the compiler and on features.
#[track_caller]
fn assert_pair_allocates_at_most(locks: &Locks, max_count: usize, max_bytes: usize) {
    // Count inside `block_on`, which allocates too.
    let pair = async || {
        ALLOCATED.set((0, 0));
        locks.mutex("invoice:42").acquire().await.unwrap().release().await.unwrap();
        ALLOCATED.get()
    };
    let mut pairs: Vec<_> = (0..101).map(|_| block_on(pair())).collect();
    // The median leaves out what happens only now and then, such as preparing the lock or growing a table.
    pairs.sort_unstable();
    let (count, bytes) = pairs[pairs.len() / 2];
    assert!(pairs[pairs.len() - 1].0 > 0, "the allocator should have counted the first pair");
    // `cfg` can't see the features of `pilotman-core`, so `metrics` is recognized by its exact number of allocations.
    let is_within = |extra_bytes| bytes <= max_bytes + extra_bytes;
    let has_metrics = METRICS.iter().any(|&(extra, bytes)| count == max_count + extra && is_within(bytes));
    let is_small = (count <= max_count && is_within(0)) || has_metrics;
    assert!(is_small, "{count} allocations of {bytes} bytes in all");
}

thread_local! {
    /// The number of this thread's allocations, and their total size.
    static ALLOCATED: Cell<(usize, usize)> = const { Cell::new((0, 0)) };
}

struct CountingAllocator;

// SAFETY: all blocks come from `System`, and counting neither allocates nor unwinds. The provided `realloc` and
// `alloc_zeroed` call `alloc`, so they are counted too.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (count, bytes) = ALLOCATED.get();
        ALLOCATED.set((count.saturating_add(1), bytes.saturating_add(layout.size())));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`, and the block came from `System`.
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The memory backend behind the direct interface. As with a server, no answer is ready at the first poll.
#[derive(Debug)]
struct Direct(MemoryBackend);

async fn round_trip() {
    let mut is_sent = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut is_sent, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl DirectBackend for Direct {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async {
            round_trip().await;
            LocalBackend::try_acquire(&self.0, attempt).map(Some)
        })
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async {
            round_trip().await;
            LocalBackend::release(&self.0, hold)
        })
    }
}

impl Backend for Direct {
    fn kind(&self) -> &'static str {
        "direct"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.0.capabilities();
        capabilities.records = false;
        capabilities
    }

    fn start(&self, environment: Environment) {
        self.0.start(environment);
    }

    fn tuning(&self) -> Tuning {
        self.0.tuning()
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.0.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.0.physical_name(target)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Backend::try_acquire(&self.0, attempt)
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.0.abandon(attempts)
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Backend::release(&self.0, holds)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.0.check()
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        Some(self)
    }
}
