//! Records the holder of a lock in a file next to it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_core::backend::AttemptId;
use pilotman_core::{Error, Result};
use serde_json::{Value, json};

use crate::disk::failure::{failed, unusable};
use crate::disk::file::LockFile;
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys;
use crate::shared::Shared;

/// The maximum size of a record. Larger files were not written by this backend.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HolderRecord {
    pub(crate) pid: u32,
    pub(crate) host: String,
    pub(crate) command: String,
    pub(crate) since: SystemTime,
    pub(crate) token: Option<u64>,
    pub(crate) owner_id: Option<String>,
    /// The labels of the program, such as `deploy=blue`.
    pub(crate) labels: Option<String>,
}

/// Records this process as the holder.
pub(crate) fn write(lock_path: &LockPath, shared: &Shared, id: AttemptId, token: Option<u64>) -> Result<()> {
    let fail = |errno| failed("can't write the holder's record", &lock_path.path, errno);
    let file = open::open_or_create(lock_path, shared.trust, Access::Write, None)?;
    // Don't write to a file that has other hard links: it may contain unrelated data.
    let info = sys::info(file.fd()).map_err(fail)?;
    if info.links != 1 {
        return Err(unusable(&lock_path.path, "has other hard links", "remove it"));
    }
    // With `names=exact`, the user chose the path, so the file may belong to another program.
    let mut start = [0; 16];
    let length = sys::read_at(file.fd(), &mut start, 0).map_err(fail)?;
    if !is_record(&start[..length]) {
        return Err(unusable(
            &lock_path.path,
            "is not a holder record",
            "move it elsewhere so that holders can be recorded",
        ));
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut record = json!({
        "pid": std::process::id(),
        "host": sys::host(),
        "user": std::env::var(if cfg!(windows) { "USERNAME" } else { "USER" }).ok(),
        "uid": cfg!(unix).then_some(shared.trust.user),
        "command": shared.options.holder_command.clone().unwrap_or_else(program),
        "since": u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
        "token": token,
        "hold": id.public(),
    });
    if !shared.labels().is_empty() {
        record["labels"] = shared.labels().into();
    }
    let mut record = record.to_string();
    match usize::try_from(info.size) {
        // If the old record is longer, pad the new one with spaces. Truncating the file first is slower: some file
        // systems flush a truncated file when it is closed.
        Ok(size) if size <= MAX_RECORD_BYTES => {
            record.extend(std::iter::repeat_n(' ', size.saturating_sub(record.len() + 1)))
        }
        _ => sys::set_len(file.fd(), 0).map_err(fail)?,
    }
    sys::write_at(file.fd(), format!("{record}\n").as_bytes(), 0).map_err(fail)
}

/// Clears the record if it belongs to this hold.
pub(crate) fn clear(lock_path: &LockPath, shared: &Shared, id: AttemptId) -> Result<()> {
    let Some(file) = open::open_existing(lock_path, shared.trust, Access::Write)? else { return Ok(()) };
    let is_own = content(&file, lock_path)?.is_some_and(|record| record["hold"] == id.public());
    if is_own {
        sys::set_len(file.fd(), 0)
            .map_err(|errno| failed("can't clear the holder's record", &lock_path.path, errno))?;
    }
    Ok(())
}

/// Returns whether a file that begins with these bytes is a holder's record. A record that a power failure has cut
/// short or filled with zeros counts too.
fn is_record(start: &[u8]) -> bool {
    let prefixes = [&b"{\"pid\":"[..], b"{\"command\":"];
    start.iter().all(|byte| *byte == 0)
        || prefixes.iter().any(|prefix| start.starts_with(&prefix[..prefix.len().min(start.len())]))
}

/// Returns the record, if it is valid.
pub(crate) fn read(lock_path: &LockPath, shared: &Shared) -> Result<Option<HolderRecord>> {
    let Some(file) = open::open_existing(lock_path, shared.trust, Access::Lock)? else { return Ok(None) };
    Ok(content(&file, lock_path)?.and_then(|record| parse(&record)))
}

fn content(file: &LockFile, lock_path: &LockPath) -> Result<Option<Value>> {
    let mut content = vec![0; MAX_RECORD_BYTES];
    let length = sys::read_at(file.fd(), &mut content, 0)
        .map_err(|errno| -> Error { failed("can't read the holder's record", &lock_path.path, errno) })?;
    Ok(serde_json::from_slice(&content[..length]).ok())
}

fn parse(record: &Value) -> Option<HolderRecord> {
    Some(HolderRecord {
        pid: record["pid"].as_u64()?.try_into().ok()?,
        host: record["host"].as_str()?.to_owned(),
        command: record["command"].as_str()?.to_owned(),
        since: UNIX_EPOCH.checked_add(Duration::from_millis(record["since"].as_u64()?))?,
        token: record["token"].as_u64(),
        owner_id: record["hold"].as_str().map(str::to_owned),
        labels: record["labels"].as_str().map(str::to_owned),
    })
}

fn program() -> String {
    let path = std::env::args_os().next().unwrap_or_default();
    std::path::Path::new(&path).file_name().unwrap_or(&path).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FileOptions;

    #[test]
    fn record_is_cleared_only_by_its_own_hold() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()).holder_command("backup.sh"));
        let lock_path = LockPath::new(directory.path(), "a.owner".into()).unwrap();
        assert_eq!(read(&lock_path, &shared).unwrap(), None);
        // Like the ids of two processes, these differ only in their upper 64 bits.
        let id = AttemptId(7 << 64);
        let other = AttemptId(8 << 64);
        write(&lock_path, &shared, id, Some(3)).unwrap();
        let owner = read(&lock_path, &shared).unwrap().unwrap();
        assert_eq!((owner.pid, owner.command.as_str(), owner.token), (std::process::id(), "backup.sh", Some(3)));
        assert!(owner.since.elapsed().unwrap() < Duration::from_secs(60));
        clear(&lock_path, &shared, other).unwrap();
        assert!(read(&lock_path, &shared).unwrap().is_some());
        clear(&lock_path, &shared, id).unwrap();
        assert_eq!(read(&lock_path, &shared).unwrap(), None);
    }

    #[test]
    fn invalid_record_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()));
        let lock_path = LockPath::new(directory.path(), "a.owner".into()).unwrap();
        for other in ["", "null", "[1]", "{\"pid\": -1}", "{\"pid\": 4711, \"host\": 5}", "\u{0}\u{1}"] {
            std::fs::write(&lock_path.path, other).unwrap();
            assert_eq!(read(&lock_path, &shared).unwrap(), None);
        }
    }

    #[test]
    fn shorter_record_replaces_longer_one() {
        let directory = tempfile::tempdir().unwrap();
        let lock_path = LockPath::new(directory.path(), "a.owner".into()).unwrap();
        for command in ["backup-of-everything.sh", "sh", "dump.sh"] {
            let shared = Shared::new(FileOptions::new(directory.path()).holder_command(command));
            write(&lock_path, &shared, AttemptId(7), None).unwrap();
            assert_eq!(read(&lock_path, &shared).unwrap().unwrap().command, command);
        }
    }

    #[test]
    fn file_of_another_program_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()));
        let lock_path = LockPath::new(directory.path(), "a.owner".into()).unwrap();
        for precious_data in ["gold", "{\"owner\": \"me\"}\n"] {
            std::fs::write(&lock_path.path, precious_data).unwrap();
            assert!(write(&lock_path, &shared, AttemptId(7), None).is_err());
            clear(&lock_path, &shared, AttemptId(7)).unwrap();
            assert_eq!(std::fs::read_to_string(&lock_path.path).unwrap(), precious_data);
        }
        for stale_record in ["", "{\"pid\":1", "{\"pi", "{\"command\":\"sh\",\"hold\":\"1\"}\n", "\0\0\0"] {
            std::fs::write(&lock_path.path, stale_record).unwrap();
            write(&lock_path, &shared, AttemptId(7), None).unwrap();
            assert!(read(&lock_path, &shared).unwrap().is_some(), "{stale_record:?}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn linked_file_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()));
        let lock_path = LockPath::new(directory.path(), "a.owner".into()).unwrap();
        let precious_data = directory.path().join("value");
        std::fs::write(&precious_data, "gold").unwrap();
        std::fs::hard_link(&precious_data, &lock_path.path).unwrap();
        assert!(write(&lock_path, &shared, AttemptId(7), None).is_err());
        std::fs::remove_file(&lock_path.path).unwrap();
        std::os::unix::fs::symlink(&precious_data, &lock_path.path).unwrap();
        assert!(write(&lock_path, &shared, AttemptId(7), None).is_err());
        assert_eq!(std::fs::read_to_string(&precious_data).unwrap(), "gold");
    }
}
