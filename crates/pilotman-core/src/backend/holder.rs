//! What a backend knows about the holder of a lock.

use std::time::{Duration, SystemTime};

/// A holder of a lock, as far as the backend knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// A human-readable description, such as `pid 4711`, a host or an application name. Never contains the secret
    /// attempt id.
    pub owner: String,
    /// The [name of the primitive](crate::Primitive::as_str), if the backend knows it.
    pub primitive: Option<&'static str>,
    /// When the lock was acquired.
    pub since: Option<SystemTime>,
    /// How long the hold lasts unless it is renewed.
    pub remaining: Option<Duration>,
    /// Its fencing token.
    pub token: Option<u64>,
    /// Whether this is a writer that still waits for the lock. The *file* and *os* backends list such a writer if the
    /// lock has no holders, because it keeps readers out. It has no hold to force-release.
    pub is_waiting: bool,
    /// Identifies the process that acquired the lock, for comparison only. The *file* backend sets it, because its
    /// `owner` can change during a hold: a child process can inherit the lock.
    pub acquired_by: Option<String>,
    /// The id of the holding process, on [`host`](Self::host). Never that of a server's process. If it is set, `owner`
    /// contains it as `pid 4711`.
    pub pid: Option<u32>,
    /// The [name](super::host_name) of the holder's machine.
    pub host: Option<String>,
    /// The holder's [owner id](crate::Guard::owner_id), if the backend stores it. It is the
    /// [public form](super::AttemptId::public) of the attempt's id.
    pub owner_id: Option<String>,
    /// Whether another holder would get the same description.
    pub is_anonymous: bool,
}

impl Holder {
    /// Sets [`pid`](Self::pid) and [`host`](Self::host) from the text that
    /// [`Environment::process`](super::Environment::process) gave the holder. Any other text changes nothing.
    pub fn set_process(&mut self, process: &str) {
        let mut words = process.split(' ');
        if let [Some("pid"), Some(pid), Some("on"), Some(host)] = std::array::from_fn(|_| words.next())
            && let Ok(pid) = pid.parse()
        {
            self.pid = Some(pid);
            self.host = Some(host.to_owned());
        }
    }

    /// Marks this holder as a [waiting writer](Self::is_waiting), and says so in its `owner`.
    #[must_use]
    pub fn into_waiting_writer(mut self) -> Self {
        self.owner.push_str(", waiting to write");
        Self { primitive: Some("write"), token: None, is_waiting: true, acquired_by: None, ..self }
    }

    /// Returns whether `holders` contains a holder with the same owner and token as this one, on the same kind of lock.
    /// All holds of a reader-writer lock count as one kind, and an unknown primitive matches any kind.
    pub fn is_among(&self, holders: &[Self]) -> bool {
        let kind = |holder: &Self| match holder.primitive? {
            primitive if primitive == "write" || primitive.ends_with("read") => Some("rw"),
            primitive => Some(primitive),
        };
        let is_same_kind = |other| kind(self).zip(kind(other)).is_none_or(|(one, other)| one == other);
        holders.iter().any(|other| (&other.owner, other.token) == (&self.owner, self.token) && is_same_kind(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::{AttemptId, host_name};

    #[test]
    fn only_a_process_description_sets_pid_and_host() {
        let read = |text: &str| {
            let mut holder = Holder::default();
            holder.set_process(text);
            holder.pid.zip(holder.host)
        };
        for labels in ["", "deploy=blue"] {
            assert_eq!(read(&crate::labels::process(labels)), Some((std::process::id(), host_name())));
        }
        for other in ["pid 7 of the database server", "pid x on web-1", "pid 7 on", "10.0.0.1", ""] {
            assert_eq!(read(other), None, "{other}");
        }
    }

    /// One version shows the owner ids of another, whatever compilers built them.
    #[test]
    fn owner_ids_are_those_of_the_releases() {
        for (id, public) in [
            (0x1b6d_83a0_6a21_f4f6_0000_0000_0000_0000, "4ac414d8da06"),
            (0x8409_71d1_65dd_d7c0_0000_0000_0000_0000, "bc2c17d91dd7"),
        ] {
            assert_eq!(AttemptId(id).public(), public);
        }
    }
}
