//! Opens, creates and resets the lock table, a file that all processes map into memory.

use std::ffi::CString;
use std::io::ErrorKind;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pilotman_core::backend::BackendError;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use rustix::fs::{AtFlags, CWD, FallocateFlags, FlockOperation, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::mm::{MapFlags, ProtFlags};

use super::directory;
use super::failure::{failed, unusable};
use super::layout::{Header, Layout, MAGIC};

const SIZE: usize = size_of::<Layout>();
/// How much of a new table to allocate at once. On tmpfs, older kernels undo the whole call at any signal, so a single
/// large call might never finish under a profiler.
const ALLOCATION_STEP: usize = 256 * 1024;
/// How many times to retry opening while other processes replace the table.
const MAX_OPEN_ATTEMPTS: usize = 64;
/// How many times in a row creating a table may fail with no other creator in sight. One that has just failed too may
/// have taken up the room.
const MAX_LONE_FAILURES: usize = 4;
/// How long to wait for other creators. An older temporary file belongs to a process that was killed or stopped.
const CREATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The start of every table's file name. A uid or `shared` follows.
pub(super) const FILE_PREFIX: &str = "pilotman-os-1-";

/// The path of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TablePath {
    pub(crate) directory: PathBuf,
    pub(crate) file: String,
    pub(crate) path: PathBuf,
    c_path: CString,
    pub(crate) shared: bool,
}

impl TablePath {
    pub(crate) fn new(directory: &Path, shared: bool) -> Result<Self> {
        let refuse = |why: &str| Error::misconfigured(format!("the directory of the lock table {why}"));
        let absolute =
            std::path::absolute(directory).map_err(|error| refuse("is not a valid path").with_source(error))?;
        if directory.is_relative() {
            return Err(refuse("is a relative path, so each working directory would have its own locks")
                .with_advice(format!("give the absolute path, which from here is {}", absolute.display())));
        }
        let directory = absolute.components().collect::<PathBuf>();
        let file = if shared {
            format!("{FILE_PREFIX}shared")
        } else {
            // The last release uses the uid inside the user namespace too. Another name would not exclude them.
            format!("{FILE_PREFIX}{}", rustix::process::geteuid().as_raw())
        };
        let path = directory.join(&file);
        let c_path = CString::new(path.as_os_str().as_bytes()).map_err(|_| refuse("contains a NUL"))?;
        Ok(Self { directory, file, path, c_path, shared })
    }

    /// Returns the table's directory or, if that is missing, its closest ancestor that exists.
    pub(super) fn nearest_existing_directory(&self) -> &Path {
        self.directory.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()).unwrap_or(&self.directory)
    }
}

pub(crate) struct Table {
    layout: NonNull<Layout>,
    pub(crate) location: TablePath,
    /// Holds a shared `flock` while this process uses the table, so that nobody resets it.
    file: OwnedFd,
    /// The device and inode numbers of the file.
    pub(super) id: (u64, u64),
}

// SAFETY: the memory is shared with other processes already; it consists of atomics only.
#[allow(unsafe_code)]
unsafe impl Send for Table {}
// SAFETY: as above.
#[allow(unsafe_code)]
unsafe impl Sync for Table {}

impl Deref for Table {
    type Target = Layout;

    fn deref(&self) -> &Layout {
        // SAFETY: the mapping has the size of the layout, is aligned to a page, lives as long as `self`, and consists of
        // atomics, for which any bits are a valid value.
        #[allow(unsafe_code)]
        unsafe {
            self.layout.as_ref()
        }
    }
}

impl Table {
    /// Opens the table. Creates it if it is missing, and resets it if it is from an earlier boot. Returns `None` while
    /// another process resets it.
    pub(crate) fn open(location: &TablePath) -> Result<Option<Self>> {
        let context =
            PidContext::current().map_err(|errno| failed("can't open the lock table", &location.path, errno))?;
        Self::open_in_context(location, &context)
    }

    fn open_in_context(location: &TablePath, context: &PidContext) -> Result<Option<Self>> {
        let directory = directory::open(&location.directory, location.shared)?;
        let fail = |errno| failed("can't open the lock table", &location.path, errno);
        for _ in 0..MAX_OPEN_ATTEMPTS {
            let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
            let file = match rustix::fs::openat(&directory, &*location.file, flags, Mode::empty()) {
                Ok(file) => file,
                Err(Errno::NOENT) => {
                    create(location, &directory, context)?;
                    continue;
                }
                Err(Errno::ACCESS) if location.shared => {
                    return Err(fail(Errno::ACCESS).with_advice(
                        "ask the owner of the shared table to open it to all users (chmod 666) or to remove it, or use \
                         another directory",
                    ));
                }
                Err(errno) => return Err(fail(errno)),
            };
            let stat = rustix::fs::fstat(&file).map_err(fail)?;
            directory::check_file(&location.path, &stat, location.shared, SIZE as u64)?;
            let table = Self::map(location, file, (stat.st_dev, stat.st_ino)).map_err(fail)?;
            if table.header.magic.load(Ordering::Acquire) != MAGIC {
                return Err(directory::damaged(&location.path));
            }
            // Reset the table only if nobody uses it, in which case all its contents are stale. Do so before taking the
            // shared lock, or processes that start together would take each other for users. Reset it in place: in a
            // sticky directory, only the table's owner could remove it.
            if table.compare_context(context) != ContextMatch::Match
                && table.try_lock(FlockOperation::NonBlockingLockExclusive).map_err(fail)?
            {
                table.reset(context);
            }
            if !table.try_lock(FlockOperation::NonBlockingLockShared).map_err(fail)? {
                return Ok(None);
            }
            if table.is_replaced() {
                continue;
            }
            match table.compare_context(context) {
                ContextMatch::Match => return Ok(Some(table)),
                // The table was just reset or is in use, so its contents are from this boot. If it has no boot id,
                // store the current one. Other processes then find their own.
                ContextMatch::UnknownBoot => {
                    let boot = &table.header.boot;
                    let _ = boot.compare_exchange(UNKNOWN_BOOT, context.boot, Ordering::SeqCst, Ordering::SeqCst);
                    return Ok(Some(table));
                }
                ContextMatch::OtherNamespace => return Err(other_namespace(location)),
                ContextMatch::OtherBoot => {
                    // Other processes might try the same and block each other, so stagger the retries.
                    drop(table);
                    stagger();
                }
            }
        }
        Err(Error::rejected(format!("{} keeps being replaced", location.path.display())))
    }

    /// Maps the file at `path`, without the lock that its users have. Returns `None` unless it is a table of this user
    /// and of this boot.
    pub(super) fn look_at(location: &TablePath, path: &Path) -> Option<Self> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = rustix::fs::open(path, flags, Mode::empty()).ok()?;
        let stat = rustix::fs::fstat(&file).ok()?;
        directory::check_file(path, &stat, location.shared, SIZE as u64).ok()?;
        let table = Self::map(location, file, (stat.st_dev, stat.st_ino)).ok()?;
        let is_of_this_boot = table.compare_context(&PidContext::current().ok()?) != ContextMatch::OtherBoot;
        (table.header.magic.load(Ordering::Acquire) == MAGIC && is_of_this_boot).then_some(table)
    }

    pub(super) fn has_this_pid_namespace(&self) -> bool {
        PidContext::current().is_ok_and(|context| self.compare_context(&context) != ContextMatch::OtherNamespace)
    }

    /// Returns when the file was last changed or removed, in milliseconds since 1970.
    pub(super) fn changed_at(&self) -> Option<u64> {
        let stat = rustix::fs::fstat(&self.file).ok()?;
        u64::try_from(i128::from(stat.st_ctime) * 1000 + i128::from(stat.st_ctime_nsec) / 1_000_000).ok()
    }

    fn map(location: &TablePath, file: OwnedFd, id: (u64, u64)) -> Result<Self, Errno> {
        // SAFETY: a new shared mapping, placed by the kernel, of a file that has this length.
        #[allow(unsafe_code)]
        let memory = unsafe {
            let protection = ProtFlags::READ | ProtFlags::WRITE;
            rustix::mm::mmap(std::ptr::null_mut(), SIZE, protection, MapFlags::SHARED, &file, 0)?
        };
        let layout = NonNull::new(memory.cast()).ok_or(Errno::NOMEM)?;
        Ok(Self { layout, location: location.clone(), file, id })
    }

    /// Resets the table, which no other process uses. An interrupted reset leaves a wrong boot id in the table,
    /// so the next process repeats the reset.
    fn reset(&self, context: &PidContext) {
        // Store a wrong boot id until the reset is complete.
        self.header.boot.store(!context.boot, Ordering::SeqCst);
        const WORD: usize = size_of::<AtomicU64>();
        let all_words = SIZE / WORD;
        let header_words = size_of::<Header>() / WORD;
        // SAFETY: the whole mapping, which is aligned to a page and consists of atomics, for which any bits are a valid
        // value.
        #[allow(unsafe_code)]
        let words = unsafe { std::slice::from_raw_parts(self.layout.as_ptr().cast::<AtomicU64>(), all_words) };
        for word in &words[header_words..] {
            word.store(0, Ordering::Relaxed);
        }
        self.header.last_queue_position.0.store(0, Ordering::Relaxed);
        self.header.first_unused.0.store(0, Ordering::Relaxed);
        // A token far beyond any clock value can only be corrupt, so ignore it.
        let last = Some(self.header.token.0.load(Ordering::Relaxed)).filter(|last| *last < u64::MAX / 2);
        self.header.token.0.store(first_token().max(last.unwrap_or(0)), Ordering::Relaxed);
        self.header.pid_namespace.store(context.pid_namespace, Ordering::SeqCst);
        self.header.boot.store(context.boot, Ordering::SeqCst);
    }

    /// Locks the table's file. Returns `false` if another process has a conflicting lock.
    fn try_lock(&self, operation: FlockOperation) -> Result<bool, Errno> {
        match rustix::fs::flock(&self.file, operation) {
            Err(Errno::WOULDBLOCK) => Ok(false),
            locked => locked.map(|()| true),
        }
    }

    fn compare_context(&self, context: &PidContext) -> ContextMatch {
        let boot = self.header.boot.load(Ordering::Relaxed);
        let are_boot_ids_known = boot != UNKNOWN_BOOT && context.boot != UNKNOWN_BOOT;
        if are_boot_ids_known && boot != context.boot {
            ContextMatch::OtherBoot
        } else if self.header.pid_namespace.load(Ordering::Relaxed) != context.pid_namespace {
            ContextMatch::OtherNamespace
        } else if are_boot_ids_known {
            ContextMatch::Match
        } else {
            ContextMatch::UnknownBoot
        }
    }

    /// Returns whether the path now leads to another table, or to none.
    pub(crate) fn is_replaced(&self) -> bool {
        match rustix::fs::statat(CWD, &self.location.c_path, AtFlags::SYMLINK_NOFOLLOW) {
            // A removed file stays visible where it is bind-mounted.
            Ok(stat) => (stat.st_dev, stat.st_ino) != self.id || stat.st_nlink == 0,
            Err(Errno::NOENT | Errno::NOTDIR) => true,
            Err(errno) => {
                logs::debug!(%errno, path = %self.location.path.display(), "can't check the path of the lock table");
                false
            }
        }
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        // SAFETY: the mapping was made by `map` and nothing borrowed from it outlives `self`.
        #[allow(unsafe_code)]
        if let Err(errno) = unsafe { rustix::mm::munmap(self.layout.as_ptr().cast(), SIZE) } {
            logs::debug!(%errno, "can't unmap the lock table");
        }
    }
}

/// How the boot id and PID namespace in a table's header compare with those of this process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ContextMatch {
    Match,
    /// The table's boot id or the current one is unknown.
    UnknownBoot,
    OtherBoot,
    OtherNamespace,
}

/// The placeholder for an unknown boot id. A sandboxed service may be unable to read `/proc/sys`.
const UNKNOWN_BOOT: u64 = 0;

/// The context within which process ids and start times are comparable.
#[derive(Clone, Copy)]
struct PidContext {
    boot: u64,
    pid_namespace: u64,
}

impl PidContext {
    fn current() -> Result<Self, Errno> {
        let boot = match std::fs::read_to_string("/proc/sys/kernel/random/boot_id") {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => String::new(),
            read => read.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?,
        };
        let digits: String = boot.chars().filter(char::is_ascii_hexdigit).take(16).collect();
        let namespace = rustix::fs::stat("/proc/self/ns/pid").map(|stat| stat.st_ino);
        // In another time namespace, start times come from another clock.
        let time_namespace = rustix::fs::stat("/proc/self/ns/time").map_or(0, |stat| stat.st_ino);
        Ok(Self {
            boot: u64::from_str_radix(&digits, 16).unwrap_or(UNKNOWN_BOOT),
            pid_namespace: namespace.unwrap_or(0) ^ time_namespace.rotate_left(32),
        })
    }
}

fn other_namespace(location: &TablePath) -> Error {
    unusable(
        &location.path,
        "is in use by another PID namespace (another container), whose dead holders can't be detected from here",
        "let the containers share the PID namespace, give each its own directory, or use the file backend",
    )
}

/// Creates a table, which becomes visible only once it is initialized. Succeeds if another process created it first.
fn create(location: &TablePath, directory: &OwnedFd, context: &PidContext) -> Result<()> {
    let publish = |temporary: &str| {
        let linked = rustix::fs::linkat(directory, temporary, directory, &*location.file, AtFlags::empty());
        if linked == Err(Errno::EXIST) { Ok(()) } else { linked }
    };
    let exists = || location.path.symlink_metadata().is_ok();
    let start = Instant::now();
    let mut lone_failures = 0;
    // Processes that start together each allocate a table. If there is no room for all of them, one still succeeds.
    loop {
        let error = match with_temporary_table(location, directory, context, publish) {
            Err(error) if error.is_retryable() => error,
            result => return result,
        };
        let is_alone = !is_being_created(location);
        lone_failures = if is_alone { lone_failures + 1 } else { 0 };
        stagger();
        while !exists() && is_being_created(location) && start.elapsed() < CREATE_TIMEOUT {
            stagger();
        }
        if exists() {
            return Ok(());
        }
        if lone_failures == MAX_LONE_FAILURES || start.elapsed() >= CREATE_TIMEOUT {
            return Err(error);
        }
    }
}

/// Pauses for up to 4 ms. The length depends on the process, so that processes don't retry at the same moment.
fn stagger() {
    std::thread::sleep(Duration::from_micros(500 + u64::from(std::process::id()) % 16 * 200));
}

/// Returns whether a process is initializing this table under a temporary name.
fn is_being_created(location: &TablePath) -> bool {
    let prefix = format!(".{}-", location.file);
    let is_recent = |time: SystemTime| time.elapsed().unwrap_or_default() < CREATE_TIMEOUT;
    std::fs::read_dir(&location.directory).into_iter().flatten().flatten().any(|entry| {
        entry.file_name().as_bytes().starts_with(prefix.as_bytes())
            && entry.metadata().and_then(|file| file.modified()).is_ok_and(is_recent)
    })
}

/// Checks that a missing table can be created, and leaves nothing behind.
pub(super) fn check_creatable(location: &TablePath) -> Result<()> {
    let fail = |errno| failed("can't create the lock table", &location.path, errno);
    let nearest = location.nearest_existing_directory();
    let directory = if nearest == location.directory {
        directory::open(nearest, location.shared)?
    } else {
        rustix::fs::open(nearest, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(fail)?
    };
    with_temporary_table(location, &directory, &PidContext::current().map_err(fail)?, |_| Ok(()))
}

/// Initializes a table under a temporary name, calls `publish` with that name, and removes the name.
fn with_temporary_table(
    location: &TablePath,
    directory: &OwnedFd,
    context: &PidContext,
    publish: impl FnOnce(&str) -> Result<(), Errno>,
) -> Result<()> {
    let fail = |errno| failed("can't create the lock table", &location.path, errno);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let temporary = format!(".{}-{}-{}", location.file, std::process::id(), now.as_nanos());
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let file = rustix::fs::openat(directory, &*temporary, flags, Mode::from_raw_mode(0o600));
    let file = file.map_err(|errno| match errno {
        Errno::ACCESS if location.shared => fail(errno).with_advice(
            "open the directory to all users (chmod 1777), or let its owner create the table by taking a lock first",
        ),
        errno => fail(errno),
    })?;
    let created = initialize(location, file, context).and_then(|()| publish(&temporary).map_err(fail));
    let removed = rustix::fs::unlinkat(directory, &*temporary, AtFlags::empty()).map_err(fail);
    created.and(removed)
}

fn initialize(location: &TablePath, file: OwnedFd, context: &PidContext) -> Result<()> {
    let fail = |errno| failed("can't create the lock table", &location.path, errno);
    if !is_supported(&file).map_err(fail)? {
        return Err(unusable(
            &location.directory,
            "is on a file system that is not safe for a lock table",
            "use a directory on tmpfs, ext4 or xfs, such as /dev/shm",
        ));
    }
    // The kernel kills a process that grows a file beyond its file size limit, so check that limit first.
    let limit = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
    if limit.is_some_and(|limit| limit < SIZE as u64) {
        return Err(fail(Errno::FBIG));
    }
    // Allocate everything now: a page that can't be allocated later would kill the process that touches it.
    allocate(&file).map_err(fail)?;
    // Don't leave the mode to the umask. Temp directory cleaners skip files with the sticky bit.
    let mode = if location.shared { 0o1666 } else { 0o1600 };
    rustix::fs::fchmod(&file, Mode::from_raw_mode(mode)).map_err(fail)?;
    let table = Table::map(location, file, (0, 0)).map_err(fail)?;
    table.header.boot.store(context.boot, Ordering::Relaxed);
    table.header.pid_namespace.store(context.pid_namespace, Ordering::Relaxed);
    table.header.token.0.store(first_token(), Ordering::Relaxed);
    table.header.magic.store(MAGIC, Ordering::Release);
    Ok(())
}

/// Extends an empty file to the size of a table, and allocates all its blocks.
fn allocate(file: &OwnedFd) -> Result<(), Errno> {
    let mut start = 0;
    while start < SIZE {
        let offset = start as u64;
        let length = ALLOCATION_STEP.min(SIZE - start);
        start += match retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), offset, length as u64)) {
            Ok(()) => length,
            // ext2 and ext3 don't support the call, and a sandbox may forbid it.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM) => {
                retry_on_intr(|| rustix::io::pwrite(file, &vec![0; length], offset))?
            }
            Err(errno) => return Err(errno),
        };
    }
    Ok(())
}

/// Returns the initial value of a table's token counter: the microseconds since 1970. Any earlier table issued lower
/// tokens, unless it issued a million a second.
fn first_token() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(0)
}

/// Returns whether the file system keeps shared mappings coherent and normally overwrites allocated blocks in place.
/// xfs and overlayfs are supported although they sometimes copy a block instead: see [`copies_blocks`].
fn is_supported(file: &OwnedFd) -> Result<bool, Errno> {
    Ok([EXT, XFS, TMPFS, OVERLAY].contains(&file_system(file)?))
}

/// Returns whether the file system might copy blocks on write. If so, a full disk kills the processes that touch the
/// table.
pub(super) fn copies_blocks(directory: &Path) -> bool {
    let opened = rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    opened.and_then(|directory| file_system(&directory)).is_ok_and(|kind| [XFS, OVERLAY].contains(&kind))
}

const EXT: u64 = 0xef53;
const XFS: u64 = 0x5846_5342;
const TMPFS: u64 = 0x0102_1994;
const OVERLAY: u64 = 0x794c_7630;

// The type of `f_type` depends on the architecture, so the cast is needed on some.
#[allow(clippy::unnecessary_cast)]
fn file_system(file: &OwnedFd) -> Result<u64, Errno> {
    Ok(rustix::fs::fstatfs(file)?.f_type as u64 & 0xffff_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_with_unknown_boot_id_shares_table_with_others() {
        let directory = tempfile::tempdir().unwrap();
        let location = TablePath::new(directory.path(), false).unwrap();
        let known = PidContext::current().unwrap();
        let hidden = PidContext { boot: UNKNOWN_BOOT, ..known };
        let open = |context| Table::open_in_context(&location, &context).unwrap().unwrap();
        for (first, second) in [(known, hidden), (hidden, known), (hidden, hidden)] {
            let one = open(first);
            one.header.last_queue_position.0.store(4711, Ordering::SeqCst);
            let two = open(second);
            assert_eq!(
                (one.id, two.header.last_queue_position.0.load(Ordering::SeqCst)),
                (two.id, 4711),
                "a table in use must not be reset"
            );
            drop((one, two));
            // A table that nobody uses may be from an earlier boot, so it is reset.
            let token = open(hidden).header.token.0.load(Ordering::SeqCst);
            let reset = open(hidden);
            assert_eq!(reset.header.last_queue_position.0.load(Ordering::SeqCst), 0);
            assert!(reset.header.token.0.load(Ordering::SeqCst) >= token);
        }
        let other = PidContext { boot: !known.boot, ..known };
        let _used = open(known);
        assert!(
            Table::open_in_context(&location, &other).is_err(),
            "a table in use with another boot id must be refused"
        );
    }
}
