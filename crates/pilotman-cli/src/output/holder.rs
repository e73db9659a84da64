//! Describes and filters the holders of a lock.

use std::borrow::Cow;

use pilotman::Primitive;
use pilotman::backend::Holder;
use siphasher::sip::SipHasher13;

use crate::text::printable;

/// The guardian's own process name. A backend reports this name if the name of the job's program wasn't stored with the
/// lock.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
const GUARDIAN_COMMAND: &str = "(pilotman-guard)";

/// Returns the text that describes a holder. For a local `pilotman run`, the text names the wrapper instead of the
/// guardian, because users know the wrapper's pid.
pub(crate) fn owner(holder: &Holder) -> Cow<'_, str> {
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    if let Some(owner) = replace_guardian(holder) {
        return owner.into();
    }
    holder.owner.as_str().into()
}

/// Returns the id by which `release --owner` selects a holder, or `None` if nothing tells it from another.
pub(crate) fn id(holder: &Holder) -> Option<String> {
    if holder.is_anonymous || holder.is_waiting {
        return None;
    }
    // A backend without owner ids recognizes a hold by these two. The id has the same form as an owner id.
    let derived = || {
        let hold = format!("{} {:?}", holder.acquired_by.as_ref().unwrap_or(&holder.owner), holder.token);
        format!("{:012x}", SipHasher13::new().hash(hold.as_bytes()) >> 16)
    };
    Some(holder.owner_id.clone().unwrap_or_else(derived))
}

/// Describes a holder for a terminal.
pub(crate) fn describe(holder: &Holder) -> String {
    printable(&owner(holder))
}

/// Like [`describe`], but with the holder's id in parentheses.
pub(crate) fn describe_with_id(holder: &Holder) -> String {
    let text = describe(holder);
    let id = id(holder).map(|id| format!(" ({})", printable(&id)));
    // Redis has the id in its description.
    let missing = id.filter(|id| !text.contains(id)).unwrap_or_default();
    text + &missing
}

/// Returns whether an acquire of `primitive` conflicts with these holders. Some backends list the holders of every
/// primitive that shares the name.
pub(crate) fn conflicts_with_holders(primitive: Primitive, holders: &[Holder]) -> bool {
    let count = |kinds: &[&str]| holders.iter().filter(|holder| is_one_of(holder, kinds)).count();
    match primitive {
        Primitive::Read | Primitive::UpgradeableRead => count(&["write"]) > 0,
        Primitive::Permit(permits) => count(&["permit"]) >= permits.get() as usize,
        other => !actual_holders(other, holders).is_empty(),
    }
}

/// Keeps only the holders of the same type of lock as `primitive`: mutex, reader-writer lock or semaphore.
pub(crate) fn holders_of_lock(primitive: Primitive, holders: Vec<Holder>) -> Vec<Holder> {
    holders.into_iter().filter(|holder| is_one_of(holder, holder_kinds(primitive))).collect()
}

/// Returns the holders of the same type of lock as `primitive`, without a waiting writer. The file and os backends list
/// such a writer as the holder of a free lock. It keeps only readers out, and has no hold to break.
pub(crate) fn actual_holders(primitive: Primitive, holders: &[Holder]) -> Vec<Holder> {
    holders_of_lock(primitive, holders.iter().filter(|holder| !holder.is_waiting).cloned().collect())
}

fn holder_kinds(primitive: Primitive) -> &'static [&'static str] {
    match primitive {
        Primitive::Mutex => &["mutex"],
        Primitive::Permit(_) => &["permit"],
        Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => &["read", "write"],
    }
}

/// Returns whether the holder's primitive is one of `kinds`. A holder whose primitive is unknown always matches.
fn is_one_of(holder: &Holder, kinds: &[&str]) -> bool {
    match holder.primitive {
        Some(kind @ ("mutex" | "read" | "write" | "permit")) => kinds.contains(&kind),
        Some(kind) if kind.starts_with("upgradeable") => kinds.contains(&"read"),
        _ => true,
    }
}

/// What `/proc` says about a guardian.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[derive(Clone)]
struct Guardian {
    wrapper: String,
    /// The job's program and labels.
    job: Option<(String, String)>,
}

/// Rewrites an owner such as `pid 4711 on web-1 (backup.sh)` to name the wrapper. Returns `None` unless the holder is a
/// guardian on this machine.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn replace_guardian(holder: &Holder) -> Option<String> {
    let pid = local_pid(holder)?;
    let Guardian { wrapper, job } = guardian(pid)?;
    let owner = holder.owner.replacen(&format!("pid {pid} "), &format!("pid {wrapper} "), 1);
    let Some((program, labels)) = job else { return Some(owner) };
    // Labels follow the program. A holder without a record, such as a reader of a lock file, has none stored.
    let lacks_labels = !labels.is_empty() && owner.ends_with(GUARDIAN_COMMAND);
    let program = if lacks_labels { format!("({program}) {labels}") } else { format!("({program})") };
    Some(owner.replacen(GUARDIAN_COMMAND, &program, 1))
}

/// Returns the holder's pid if it is on this machine. A pid from another one may equal that of a local guardian.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn local_pid(holder: &Holder) -> Option<u32> {
    holder.pid.filter(|_| holder.host == Some(pilotman::backend::host_name()))
}

/// Looks up a guardian. The answers are kept for a second, because one guardian may hold thousands of locks, and its
/// command line then names them all.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn guardian(pid: u32) -> Option<Guardian> {
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use std::time::{Duration, Instant};

    thread_local! {
        static KNOWN: RefCell<(Instant, BTreeMap<u32, Option<Guardian>>)> = RefCell::new((Instant::now(), BTreeMap::new()));
    }
    let look_up = || {
        let pid = pid.try_into().ok()?;
        Some(Guardian { wrapper: crate::platform::wrapper_of_guardian(pid)?.to_string(), job: job_of(pid) })
    };
    KNOWN.with_borrow_mut(|known| {
        if known.0.elapsed() > Duration::from_secs(1) {
            *known = (Instant::now(), BTreeMap::new());
        }
        known.1.entry(pid).or_insert_with(look_up).clone()
    })
}

/// Returns the program and the labels of a guardian's job.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn job_of(guardian: i32) -> Option<(String, String)> {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    let line = std::fs::read(format!("/proc/{guardian}/cmdline")).ok()?;
    let line = line.strip_suffix(&[0])?;
    let cli = crate::args::Cli::read(line.split(|byte| *byte == 0).map(OsStr::from_bytes)).ok()?;
    let (command, label_options) = match cli.command {
        crate::args::Command::Run(run) => (run.command, run.label_options),
        crate::args::Command::Elect(elect) => (elect.command, elect.label_options),
        _ => return None,
    };
    let program = std::path::Path::new(command.first()?).file_name()?;
    let labels = label_options.labels(&command).unwrap_or_default();
    Some((program.to_string_lossy().into_owned(), labels.as_str().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn only_holders_of_same_lock_conflict() {
        let holders = |kinds: &[&'static str]| -> Vec<Holder> {
            let holder = |kind: &&'static str| {
                let mut holder = Holder::default();
                holder.primitive = Some(kind);
                holder
            };
            kinds.iter().map(holder).collect()
        };
        let two = Primitive::Permit(NonZeroU32::new(2).unwrap());
        for (primitive, kinds, expected) in [
            (Primitive::Mutex, &["mutex"][..], true),
            (Primitive::Mutex, &["read", "write", "permit"], false),
            (Primitive::Read, &["read", "mutex"], false),
            (Primitive::Read, &["write"], true),
            (Primitive::Write, &["read"], true),
            (two, &["permit", "mutex"], false),
            (two, &["permit", "permit"], true),
        ] {
            assert_eq!(conflicts_with_holders(primitive, &holders(kinds)), expected, "{primitive:?} {kinds:?}");
        }
        assert_eq!(holders_of_lock(Primitive::Write, holders(&["mutex", "read", "permit"])), holders(&["read"]));
        assert!(
            conflicts_with_holders(Primitive::Mutex, &[Holder::default()]),
            "a holder of unknown kind should conflict"
        );
    }

    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    #[test]
    fn only_pids_of_this_machine_are_looked_up() {
        let host = pilotman::backend::host_name();
        for (process, pid) in [
            (format!("pid 4711 on {host} (backup.sh) deploy=blue"), Some(4711)),
            (format!("pid 4711 on {host}0"), None),
            (format!("pid 4711 of the database server, pilotman, from {host}"), None),
        ] {
            let mut holder = Holder::default();
            holder.set_process(&process);
            assert_eq!(local_pid(&holder), pid, "{process}");
        }
    }

    #[test]
    fn holders_other_than_guardians_keep_their_names() {
        let pid = std::process::id();
        for name in [
            format!("pid {pid} on {} (sh)", pilotman::backend::host_name()),
            "pid 1 on elsewhere (sh)".into(),
            "pid".into(),
            "pid x".into(),
            "".into(),
        ] {
            let mut holder = Holder::default();
            holder.owner.clone_from(&name);
            holder.set_process(&name);
            assert_eq!(owner(&holder), name);
        }
    }
}
