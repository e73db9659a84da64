//! Reports file events with one thread per process, which runs only while there are subscriptions.
//!
//! A thread is needed because `Backend::observe` is called outside of any runtime, and a caller's runtime may have no
//! I/O driver. Most changes cause an event at once. But a moved directory, a changed link and a remounted file system
//! cause no event on the file, and on some systems file events are unavailable. So listeners that watch for a lost hold
//! ([`Interest::Loss`]) are also called every second.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use crate::disk::sys::{Errno, Fd};
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[path = "events/inotify.rs"]
mod source;
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
#[path = "events/none.rs"]
mod source;

use pilotman_core::unstable::{lock, logs};
use source::{Report, Source};

/// How often loss listeners are called without an event.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A change to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// A file description was closed, so its lock may become free a moment later. A status check causes this event too.
    Closed,
    /// Any other reason to check the file again, such as a release, a removal or the periodic check. The change
    /// has already taken effect, which isn't certain for `Closed`.
    Other,
}

type Listener = Arc<dyn Fn(Event) + Send + Sync>;

/// The events that a listener subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interest {
    /// Changes that may free a lock.
    Wake,
    /// Changes after which the file may no longer be at its path.
    Loss,
}

/// A subscription to the events of a file, until it is dropped.
pub(crate) struct Subscription {
    watcher: &'static Watcher,
    /// The watch descriptor. `None` if the file couldn't be watched, so that only the periodic check remains.
    watch: Option<i32>,
    /// Identifies the listener in the registry.
    listener_id: u64,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("watch", &self.watch).finish_non_exhaustive()
    }
}

/// Calls `listener` for each event of the open file. The listener runs on the event thread and must not block. Fails if
/// the file can't be watched, unless `interest` is [`Interest::Loss`]: such a listener is still called every second.
pub(crate) fn subscribe(file: Fd<'_>, interest: Interest, listener: Listener) -> Result<Subscription, Errno> {
    let watcher = Watcher::get();
    let mut registry = watcher.registry();
    let watch = match watcher.source().and_then(|source| source.add(file, interest)) {
        Ok(watch) => Some(watch),
        Err(errno) => {
            warn_once(errno);
            if interest == Interest::Wake {
                return Err(errno);
            }
            None
        }
    };
    registry.last_listener_id += 1;
    let listener_id = registry.last_listener_id;
    registry.listeners.entry(watch).or_default().push((listener_id, interest, listener));
    let subscription = Subscription { watcher, watch, listener_id };
    if !registry.is_thread_running {
        let started = std::thread::Builder::new().name("pilotman-events".into()).spawn(move || watcher.run());
        if let Err(error) = started {
            // Unlock the registry first: returning drops the subscription, which locks the registry again.
            drop(registry);
            return Err(Errno::from_io_error(&error).unwrap_or(Errno::AGAIN));
        }
        registry.is_thread_running = true;
    }
    Ok(subscription)
}

/// Checks that this process can watch a file for events.
pub(crate) fn check(file: Fd<'_>) -> Result<(), Errno> {
    let source = Source::new()?;
    let watch = source.add(file, Interest::Loss)?;
    source.remove(watch);
    Ok(())
}

/// Warns that file events are unavailable. Warns only once, because the cause affects all locks of the process.
fn warn_once(errno: Errno) {
    static WARNED: AtomicBool = AtomicBool::new(false);
    if source::IS_EXPECTED_TO_WORK && !WARNED.swap(true, Ordering::Relaxed) {
        logs::warn!(%errno, "file events are not available: holders notice a lost lock after up to a second, and waiters poll");
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut registry = self.watcher.registry();
        // If the file was deleted, its watch has ended, and `Registry::end` has moved the loss listeners to the `None`
        // key.
        let removed = [self.watch, None].into_iter().find_map(|watch| registry.remove(watch, self.listener_id));
        if let Some(Some(watch)) = removed
            && let Some(source) = self.watcher.source.get()
        {
            source.remove(watch);
        }
    }
}

struct Watcher {
    pid: u32,
    source: OnceLock<Source>,
    registry: Mutex<Registry>,
    /// In a forked child, the watcher that replaces this one.
    next: OnceLock<Box<Watcher>>,
}

#[derive(Default)]
struct Registry {
    /// The listeners and their ids, keyed by watch descriptor. Those under `None` have no watch.
    listeners: HashMap<Option<i32>, Vec<(u64, Interest, Listener)>>,
    last_listener_id: u64,
    is_thread_running: bool,
}

impl Registry {
    /// Removes a listener. Returns `None` if `watch` doesn't have this listener. Otherwise the inner value is the watch
    /// descriptor to remove from the kernel, if no listener is left on it.
    fn remove(&mut self, watch: Option<i32>, listener_id: u64) -> Option<Option<i32>> {
        let listeners = self.listeners.get_mut(&watch)?;
        let index = listeners.iter().position(|(known, ..)| *known == listener_id)?;
        listeners.swap_remove(index);
        if !listeners.is_empty() {
            return Some(None);
        }
        self.listeners.remove(&watch);
        Some(watch)
    }

    /// Removes a watch whose file was deleted. Returns its listeners. The loss listeners among them are still called
    /// every second.
    fn end(&mut self, watch: i32) -> Vec<Listener> {
        let ended = self.listeners.remove(&Some(watch)).unwrap_or_default();
        let listeners = ended.iter().map(|(.., listener)| listener.clone()).collect();
        let loss_listeners: Vec<_> = ended.into_iter().filter(|(_, interest, _)| *interest == Interest::Loss).collect();
        if !loss_listeners.is_empty() {
            self.listeners.entry(None).or_default().extend(loss_listeners);
        }
        listeners
    }

    fn listeners(&self, wanted: impl Fn(Interest) -> bool) -> Vec<Listener> {
        let all = self.listeners.values().flatten();
        all.filter(|(_, interest, _)| wanted(*interest)).map(|(.., listener)| listener.clone()).collect()
    }
}

impl Watcher {
    /// Returns the watcher of this process. Takes no mutex, because a forked child could inherit it locked.
    fn get() -> &'static Self {
        static FIRST: OnceLock<Box<Watcher>> = OnceLock::new();
        let pid = std::process::id();
        let new = || Box::new(Self { pid, source: OnceLock::new(), registry: Mutex::default(), next: OnceLock::new() });
        let mut watcher = FIRST.get_or_init(new);
        // After a fork, the child has the parent's event source but not its thread. Only the last watcher can be this
        // process's own, even if an ancestor had the same pid.
        while watcher.pid != pid || watcher.next.get().is_some() {
            watcher = watcher.next.get_or_init(new);
        }
        watcher
    }

    /// Returns the event source, creating it on first use. Failures are not cached: the system may allow events later.
    fn source(&self) -> Result<&Source, Errno> {
        match self.source.get() {
            Some(source) => Ok(source),
            None => Source::new().map(|source| self.source.get_or_init(|| source)),
        }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        lock(&self.registry)
    }

    /// Runs until there has been no subscription for a while.
    fn run(&self) {
        logs::mark_library_thread();
        let mut last_check = Instant::now();
        loop {
            let until_check = CHECK_INTERVAL.saturating_sub(last_check.elapsed());
            match self.source.get() {
                Some(source) => source.wait(until_check, |watch, report| self.dispatch(watch, report)),
                None => std::thread::sleep(until_check),
            }
            if last_check.elapsed() < CHECK_INTERVAL {
                continue;
            }
            last_check = Instant::now();
            let listeners = {
                let mut registry = self.registry();
                if registry.listeners.is_empty() {
                    registry.is_thread_running = false;
                    return;
                }
                registry.listeners(|interest| interest == Interest::Loss)
            };
            call(listeners, Event::Other);
        }
    }

    fn dispatch(&self, watch: i32, report: Report) {
        let mut registry = self.registry();
        let watch_listeners = |registry: &Registry, only: Option<Interest>| {
            let listeners = registry.listeners.get(&Some(watch)).into_iter().flatten();
            let listeners = listeners.filter(|(_, interest, _)| only.is_none_or(|only| only == *interest));
            listeners.map(|(.., listener)| listener.clone()).collect()
        };
        let (listeners, event) = match report {
            Report::Closed => (watch_listeners(&registry, None), Event::Closed),
            // On NFS, a loss listener reads the file, so it would keep waking itself.
            Report::Read => (watch_listeners(&registry, Some(Interest::Wake)), Event::Other),
            Report::Other => (watch_listeners(&registry, None), Event::Other),
            Report::Ended => (registry.end(watch), Event::Other),
            // Events were lost, so every listener has to check its file.
            Report::Missed => (registry.listeners(|_| true), Event::Other),
        };
        drop(registry);
        call(listeners, event);
    }
}

fn call(listeners: Vec<Listener>, event: Event) {
    let _held_back = logs::hold_back();
    for listener in listeners {
        // Listeners call user-supplied wakers, whose panics must not end the event thread.
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| listener(event))).is_err() {
            logs::error!("a listener of file events panicked");
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::sync::mpsc;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    fn listen(file: &std::fs::File, interest: Interest) -> (Subscription, mpsc::Receiver<Event>) {
        let (sender, receiver) = mpsc::channel();
        let listener = move |event| {
            let _ = sender.send(event);
        };
        (subscribe(file.as_fd(), interest, Arc::new(listener)).unwrap(), receiver)
    }

    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    #[test]
    fn events_reach_listeners_until_the_subscription_ends() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let file = std::fs::File::create(&path).unwrap();
        let (wake, woken) = listen(&file, Interest::Wake);
        let (loss, lost) = listen(&file, Interest::Loss);
        drop(std::fs::File::open(&path).unwrap());
        while woken.recv_timeout(TEST_TIMEOUT).expect("no event for the close") != Event::Closed {}
        drop(wake);
        std::fs::remove_file(&path).unwrap();
        while lost.recv_timeout(TEST_TIMEOUT).expect("no event for the removal") == Event::Closed {}
        while woken.recv_timeout(TEST_TIMEOUT) != Err(mpsc::RecvTimeoutError::Disconnected) {}
        drop(loss);
        while lost.recv_timeout(TEST_TIMEOUT) != Err(mpsc::RecvTimeoutError::Disconnected) {}
    }

    /// On NFS, a check for a loss reads the file.
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    #[test]
    fn loss_listener_that_reads_the_file_does_not_wake_itself() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "note").unwrap();
        let (_wake, woken) = listen(file.as_file(), Interest::Wake);
        let reader = file.reopen().unwrap();
        let check = move |_| assert_eq!(rustix::io::pread(&reader, &mut [0; 1], 0), Ok(1));
        let _loss = subscribe(file.as_file().as_fd(), Interest::Loss, Arc::new(check)).unwrap();
        let start = Instant::now();
        std::fs::read(&file).unwrap();
        woken.recv_timeout(TEST_TIMEOUT).expect("no event for the read");
        std::thread::sleep(Duration::from_millis(300));
        let events = woken.try_iter().take(1000).count() as u64;
        assert!(events <= 5 + start.elapsed().as_secs(), "{events} events");
    }

    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    #[test]
    fn child_that_is_forked_while_another_thread_subscribes_gets_its_own_watcher() {
        const TEST: &str =
            "wakeup::events::tests::child_that_is_forked_while_another_thread_subscribes_gets_its_own_watcher";
        const IS_ALONE: &str = "PILOTMAN_FILE_TEST_IS_ALONE";
        // Fork in a separate process, so that no child inherits the lock files of other tests.
        if std::env::var_os(IS_ALONE).is_none() {
            let mut command = std::process::Command::new(std::env::current_exe().unwrap());
            let output = command.args(pilotman_testkit::harness::only(TEST)).env(IS_ALONE, "1").output().unwrap();
            return assert!(output.status.success(), "{output:?}");
        }
        let parent = Watcher::get().pid;
        std::thread::spawn(move || while Watcher::get().pid == parent {});
        for _ in 0..200 {
            let mut status = -1;
            // SAFETY: the C library keeps the allocator usable across `fork`. The child leaves through `_exit`, or
            // through the alarm if it hangs.
            #[allow(unsafe_code)]
            unsafe {
                let pid = libc::fork();
                if pid == 0 {
                    libc::alarm(20);
                    libc::_exit(i32::from(Watcher::get().pid == parent));
                }
                libc::waitpid(pid, &raw mut status, 0);
            }
            assert_eq!(status, 0, "the child hung or got its parent's watcher");
        }
    }

    #[test]
    fn loss_listener_is_called_every_second_without_events() {
        let file = tempfile::tempfile().unwrap();
        let (loss, lost) = listen(&file, Interest::Loss);
        for _ in 0..2 {
            assert_eq!(lost.recv_timeout(TEST_TIMEOUT), Ok(Event::Other));
        }
        drop(loss);
        // The thread ends when no subscription is left. The next subscription starts it again.
        std::thread::sleep(CHECK_INTERVAL * 5 / 2);
        let (_loss, lost) = listen(&file, Interest::Loss);
        assert_eq!(lost.recv_timeout(TEST_TIMEOUT), Ok(Event::Other));
    }
}
