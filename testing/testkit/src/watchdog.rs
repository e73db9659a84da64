//! A helper process that cleans up child processes and directories if the test process is killed.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Keeps lists of process groups and directories. EOF on its stdin means that the test process exited: the script then
/// kills the groups and removes the directories. (Linux's parent-death signal doesn't help: it is sent when the
/// *thread* that started the child exits.)
const SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM
groups=
directories=
while read -r verb subject; do
    if [ "$verb" = remove ]; then
        directories="$directories$subject
"
        continue
    fi
    kept=
    for known in $groups; do
        [ "$known" = "$subject" ] || kept="$kept $known"
    done
    groups=$kept
    [ "$verb" = forget ] || groups="$groups $subject"
done
for group in $groups; do
    kill -s KILL -- "-$group"
done
printf %s "$directories" | while read -r directory; do
    rm -rf -- "$directory"
done
"#;

static WATCHDOG: Mutex<Option<Child>> = Mutex::new(None);

/// Registers a process group, which is killed if this process exits without calling [`forget`].
pub(crate) fn watch(group: u32) -> io::Result<()> {
    let mut watchdog = lock();
    if watchdog.is_none() {
        *watchdog = Some(start()?);
    }
    send(watchdog.as_mut(), "watch", group)
}

/// Registers a directory, which is removed when this process exits, after all groups are killed.
pub(crate) fn remove_at_exit(directory: &Path) -> io::Result<()> {
    let mut watchdog = lock();
    if watchdog.is_none() {
        *watchdog = Some(start()?);
    }
    send(watchdog.as_mut(), "remove", directory.display())
}

/// Removes a process group from the list. Call this as soon as its leader is reaped, because the group id may be
/// reused.
pub(crate) fn forget(group: u32) -> io::Result<()> {
    send(lock().as_mut(), "forget", group)
}

fn lock() -> MutexGuard<'static, Option<Child>> {
    // Ignore poisoning: at worst, a panic has kept one line from reaching the watchdog.
    WATCHDOG.lock().unwrap_or_else(PoisonError::into_inner)
}

fn start() -> io::Result<Child> {
    let mut command = Command::new("sh");
    command.args(["-c", SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    // Use a separate group, so that the watchdog survives a signal to this process's group. A test runner sends such a
    // signal when a test times out.
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    command.spawn().map_err(|error| io::Error::new(error.kind(), format!("cannot start the watchdog (sh): {error}")))
}

fn send(watchdog: Option<&mut Child>, verb: &str, subject: impl Display) -> io::Result<()> {
    match watchdog.and_then(|child| child.stdin.as_mut()) {
        Some(input) => writeln!(input, "{verb} {subject}"),
        None => Ok(()),
    }
}
