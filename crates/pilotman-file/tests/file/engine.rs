//! Tests loss reporting and waiting through the engine.

use std::path::Path;
use std::time::Duration;

use crate::common::{TIMEOUT, permits, within};
use pilotman_core::{Guard, HoldState, Locks, LossReason, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;

const KINDS: [fn() -> Primitive; 4] = [|| Primitive::Mutex, || Primitive::Read, || Primitive::Write, || permits(1)];

fn locks(directory: &Path) -> Locks {
    Locks::new(FileBackend::new(FileOptions::new(directory)).unwrap())
}

async fn acquire(locks: &Locks, primitive: Primitive) -> Guard {
    match primitive {
        Primitive::Read => locks.rw_lock("a").read().await,
        Primitive::Write => locks.rw_lock("a").write().await,
        Primitive::Permit(count) => locks.semaphore("a", count.get()).acquire().await,
        _ => locks.mutex("a").acquire().await,
    }
    .unwrap()
}

/// Only Linux has file events. On other systems, a loss is reported after up to a second.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn loss_is_reported_at_once() {
    for kind in KINDS {
        for is_force_released in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let locks = locks(directory.path());
            let guard = block_on(acquire(&locks, kind()));
            let mut lost = Box::pin(guard.lost());
            assert!(crate::common::poll_once(lost.as_mut()).is_none());
            if is_force_released {
                let released_holders = block_on(locks.force_release("a", kind())).unwrap();
                assert_eq!(released_holders.len(), 1);
            } else {
                let mut file = locks.physical_name("a", kind()).unwrap();
                if matches!(kind(), Primitive::Permit(_)) {
                    file.push_str("/0");
                }
                std::fs::rename(&file, format!("{file}.away")).unwrap();
            }
            assert_eq!(block_on(within(TIMEOUT, lost)), Some(LossReason::Replaced), "{}", kind());
            assert!(guard.ensure_held().is_err());
            // Others can acquire the new file.
            drop(block_on(within(TIMEOUT, acquire(&self::locks(directory.path()), kind()))).unwrap());
        }
    }
}

#[test]
fn ensure_held_reports_a_loss() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let guard = block_on(acquire(&locks, Primitive::Mutex));
    guard.ensure_held().unwrap();
    std::fs::remove_file(locks.physical_name("a", Primitive::Mutex).unwrap()).unwrap();
    assert_eq!(guard.ensure_held().unwrap_err().loss(), Some(&LossReason::Replaced));
}

#[test]
fn loss_in_either_directory_is_reported() {
    use std::os::unix::fs::DirBuilderExt;
    for kind in KINDS {
        for removed in ["main", "fallback"] {
            let root = tempfile::tempdir().unwrap();
            let (main, fallback) = (root.path().join("main"), root.path().join("fallback"));
            std::fs::DirBuilder::new().mode(0o700).create(&fallback).unwrap();
            let locks = Locks::new(FileBackend::new(FileOptions::new(main)).unwrap().with_fallback(fallback).unwrap());
            let guard = block_on(acquire(&locks, kind()));
            std::fs::remove_dir_all(root.path().join(removed)).unwrap();
            assert!(guard.ensure_held().is_err(), "{} is still held without the {removed} directory", kind());
        }
    }
}

#[test]
fn force_released_hold_is_not_handed_off() {
    let directory = tempfile::tempdir().unwrap();
    let (one, other) = (locks(directory.path()), locks(directory.path()));
    let guard = block_on(acquire(&one, Primitive::Mutex));
    let mut waiting = Box::pin(acquire(&one, Primitive::Mutex));
    assert!(crate::common::poll_once(waiting.as_mut()).is_none());
    block_on(other.force_release("a", Primitive::Mutex)).unwrap();
    let theirs = block_on(within(TIMEOUT, acquire(&other, Primitive::Mutex))).expect("the lock should be free now");
    // To a local waiter, the force-released hold would look valid, so this drop must not hand it off.
    drop(guard);
    assert!(block_on(within(Duration::from_millis(300), waiting.as_mut())).is_none(), "the lock has two holders");
    assert_eq!(theirs.state(), HoldState::Held);
    drop(theirs);
    assert_eq!(block_on(within(TIMEOUT, waiting)).expect("the waiter gets the lock").state(), HoldState::Held);
}

#[test]
fn loss_is_reported_when_the_path_leads_to_another_directory() {
    use std::os::unix::fs::symlink;
    for kind in KINDS {
        let root = tempfile::tempdir().unwrap();
        let (link, directory) = (root.path().join("link"), root.path().join("locks"));
        symlink("locks", &link).unwrap();
        std::fs::create_dir(&directory).unwrap();
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        std::fs::set_permissions(&directory, private).unwrap();
        let (direct, through_link) = (locks(&directory), locks(&link));
        let (one, other) = (block_on(acquire(&direct, kind())), block_on(acquire(&through_link, permits(9))));
        let (mut one_lost, mut other_lost) = (Box::pin(one.lost()), Box::pin(other.lost()));
        assert!(crate::common::poll_once(one_lost.as_mut()).is_none());
        assert!(crate::common::poll_once(other_lost.as_mut()).is_none());
        // Move the directory and redirect the link. Neither change causes an event on the lock file.
        std::fs::rename(&directory, root.path().join("away")).unwrap();
        std::fs::create_dir(root.path().join("elsewhere")).unwrap();
        std::fs::remove_file(&link).unwrap();
        symlink("elsewhere", &link).unwrap();
        assert_eq!(block_on(within(TIMEOUT, one_lost)), Some(LossReason::Replaced), "{}", kind());
        assert_eq!(block_on(within(TIMEOUT, other_lost)), Some(LossReason::Replaced), "{}", kind());
    }
}

#[test]
fn loss_is_reported_without_file_events() {
    use crate::common::{assert_succeeds, child, child_directory, poll_once, role};
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    const TEST: &str = "engine::loss_is_reported_without_file_events";
    if role().is_none() {
        let directory = tempfile::tempdir().unwrap();
        return assert_succeeds(child(TEST, "limited", directory.path()).spawn().unwrap());
    }
    let locks = locks(&child_directory());
    let guard = block_on(acquire(&locks, Primitive::Mutex));
    // The test's timer needs a file descriptor too, so start it before the limit drops to zero.
    assert!(block_on(within(Duration::from_millis(1), std::future::pending::<()>())).is_none());
    let before = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..before }).unwrap();
    let mut lost = Box::pin(guard.lost());
    assert!(poll_once(lost.as_mut()).is_none());
    std::fs::remove_file(locks.physical_name("a", Primitive::Mutex).unwrap()).unwrap();
    let loss = block_on(within(TIMEOUT, lost));
    setrlimit(Resource::Nofile, before).unwrap();
    assert_eq!(loss, Some(LossReason::Replaced));
}

#[test]
fn tokens_increase_whichever_directory_is_ahead() {
    use std::os::unix::fs::DirBuilderExt;
    let root = tempfile::tempdir().unwrap();
    let (main, fallback) = (root.path().join("main"), root.path().join("fallback"));
    for directory in [&main, &fallback] {
        std::fs::DirBuilder::new().mode(0o700).create(directory).unwrap();
    }
    let both = FileBackend::new(FileOptions::new(&main)).unwrap().with_fallback(&fallback).unwrap();
    let (main, fallback, both) = (locks(&main), locks(&fallback), Locks::builder(both).build());
    let counter = main.physical_name("a", pilotman_core::Primitive::Mutex).unwrap() + ".token";
    std::fs::write(counter, format!("{:020}\n", crate::common::AHEAD_OF_THE_CLOCK)).unwrap();
    let tokens = [&main, &main, &both, &fallback, &fallback, &both, &main].map(|locks| {
        let guard = block_on(locks.mutex("a").fenced().unwrap().acquire_timeout(TIMEOUT)).unwrap();
        let token = guard.token();
        block_on(guard.release()).unwrap();
        token
    });
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

#[cfg(unix)]
#[test]
fn finish_reports_a_loss_however_short_the_hold_was() {
    for kind in KINDS {
        let directory = tempfile::tempdir().unwrap();
        let locks = locks(directory.path());
        let guard = block_on(acquire(&locks, kind()));
        assert_eq!(block_on(locks.force_release("a", kind())).unwrap().len(), 1);
        let error = block_on(guard.finish()).expect_err("a rival may have run beside this holder");
        assert_eq!(error.loss(), Some(&LossReason::Replaced), "{}", kind());
    }
}
