//! Tests lock files beside the other programs of Windows: .NET, virus scanners and cleaners.

use std::fs::{self, File};
use std::os::windows::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use std::{io, thread};

use pilotman_core::{ErrorKind, Fence, Locks, NameRule, Primitive};
use pilotman_file::{FileBackend, FileOptions, fence};
use pollster::block_on;
use tempfile::TempDir;
use windows_sys::Win32::Storage::FileSystem::FILE_FLAG_DELETE_ON_CLOSE;

const SHARING_VIOLATION: Option<i32> = Some(32);

fn locks_with(options: FileOptions) -> Locks {
    Locks::new(FileBackend::new(options).unwrap())
}

/// Returns locks whose mutex `a` has been used with a token, and the path of that mutex.
fn used_mutex() -> (TempDir, Locks, String) {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks_with(FileOptions::new(directory.path()));
    drop(block_on(locks.mutex("a").fenced().unwrap().acquire()).unwrap());
    let path = locks.physical_name("a", Primitive::Mutex).unwrap();
    (directory, locks, path)
}

/// Opens a file with `OpenOrCreate`, `FileAccess.Read`, `FileShare.None` and `DeleteOnClose`.
fn open_as_dotnet(path: &str) -> io::Result<File> {
    let mut options = File::options();
    // The standard library creates only with `write`, which the access mode overrides.
    options.write(true).create(true).truncate(false).access_mode(windows_sys::Win32::Foundation::GENERIC_READ);
    options.share_mode(0).custom_flags(FILE_FLAG_DELETE_ON_CLOSE).open(path)
}

fn open_as_scanner(path: impl AsRef<Path>) -> File {
    File::options().read(true).share_mode(0).open(path).unwrap()
}

#[test]
fn mutex_and_dotnet_exclude_each_other() {
    let (_directory, locks, path) = used_mutex();
    let mutex = locks.mutex("a");
    for _ in 0..2 {
        let guard = block_on(mutex.try_acquire()).unwrap().unwrap();
        assert_eq!(open_as_dotnet(&path).unwrap_err().raw_os_error(), SHARING_VIOLATION);
        block_on(guard.finish()).unwrap();

        let _dotnet = open_as_dotnet(&path).expect("an idle lock keeps its file open");
        assert!(block_on(mutex.try_acquire()).unwrap().is_none());
        assert_eq!(block_on(locks.inspect("a", Primitive::Mutex)).unwrap().holders.len(), 1);
        assert_eq!(block_on(locks.list()).unwrap()[0].holders.len(), 1);
    }
}

#[test]
fn waiters_and_dotnet_lose_no_update() {
    let (directory, _, path) = used_mutex();
    let counter = directory.path().join("counter");
    fs::write(&counter, "").unwrap();
    let increment = || {
        let count = fs::read_to_string(&counter).unwrap();
        thread::sleep(Duration::from_millis(1));
        fs::write(&counter, count + "x").unwrap();
    };
    let pause = || thread::sleep(Duration::from_millis(2));
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mutex = locks_with(FileOptions::new(directory.path())).mutex("a");
                for _ in 0..100 {
                    pause();
                    let _guard = block_on(mutex.acquire_timeout(Duration::from_secs(60))).unwrap();
                    increment();
                }
            });
        }
        for _ in 0..100 {
            let _file = (0..30_000).inspect(|_| pause()).find_map(|_| open_as_dotnet(&path).ok()).unwrap();
            increment();
        }
    });
    assert_eq!(fs::read(&counter).unwrap().len(), 300);
}

#[test]
fn single_attempt_outlasts_a_scanner_in_real_time() {
    let (_directory, locks, path) = used_mutex();
    drop(block_on(locks.rw_lock("a").read()).unwrap());
    for suffix in ["", ".token", ".rw", ".gate"] {
        let scanner = open_as_scanner(format!("{path}{suffix}"));
        let scan = thread::spawn(move || {
            thread::sleep(Duration::from_millis(100));
            drop(scanner);
        });
        assert!(block_on(locks.mutex("a").fenced().unwrap().try_acquire()).unwrap().is_some(), "{suffix}");
        assert!(block_on(locks.rw_lock("a").try_read()).unwrap().is_some(), "{suffix}");
        scan.join().unwrap();
    }
}

#[test]
fn lasting_open_of_a_file_that_dotnet_never_holds_is_an_error() {
    let (_directory, locks, path) = used_mutex();
    drop(block_on(locks.rw_lock("a").read()).unwrap());
    let _scanner = open_as_scanner(format!("{path}.rw"));
    assert_eq!(block_on(locks.rw_lock("a").try_read()).unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn held_lock_cannot_be_removed_renamed_or_broken() {
    let (_directory, locks, path) = used_mutex();
    let _guard = block_on(locks.mutex("a").acquire()).unwrap();
    assert_eq!(fs::remove_file(&path).unwrap_err().raw_os_error(), SHARING_VIOLATION);
    assert_eq!(fs::rename(&path, format!("{path}.old")).unwrap_err().raw_os_error(), SHARING_VIOLATION);
    let error = block_on(locks.force_release("a", Primitive::Mutex)).unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("can't remove a held"), "{error}");
}

#[test]
fn exact_name_that_windows_would_change_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks_with(FileOptions::new(directory.path()).names(NameRule::Exact));
    for name in ["NUL", "a.", "a ", "invoice:42", "C:a", "a?", r"a\", r"..\a"] {
        assert_eq!(block_on(locks.mutex(name).try_acquire()).unwrap_err().kind(), ErrorKind::InvalidName, "{name}");
    }
    let _guard = block_on(locks.mutex("sub/a").acquire()).unwrap();
    assert!(block_on(locks.mutex(r"SUB\A").try_acquire()).unwrap().is_none());
}

#[test]
fn directory_may_be_longer_than_260_characters() {
    let directory = tempfile::tempdir().unwrap();
    let long = directory.path().join("d".repeat(150)).join("e".repeat(150));
    let locks = locks_with(FileOptions::new(long).durable_tokens(true));
    assert!(block_on(locks.mutex("a").fenced().unwrap().acquire()).unwrap().token() > 0);
}

#[test]
fn newest_of_concurrent_fenced_writes_stays() {
    let directory = tempfile::tempdir().unwrap();
    let path = &directory.path().join("data");
    thread::scope(|scope| {
        for token in 1..=8 {
            scope.spawn(move || {
                if let Err(error) =
                    fence::write(path, &Fence::new("a", "file/mutex", token).unwrap(), token.to_string())
                {
                    assert_eq!(error.kind(), ErrorKind::Stale, "{error}");
                }
            });
        }
    });
    assert_eq!(fs::read_to_string(path).unwrap(), "8");
}
