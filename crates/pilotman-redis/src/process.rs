//! Builds the name that identifies this process on Redis servers.

use pilotman_core::backend::{Environment, host_name, printable};
use pilotman_core::random::{Random, SystemRandom};

/// Stands in for `|` in the labels that describe this process, because `|` separates the fields of a queue entry.
/// Labels are ASCII, so they never contain this character themselves.
const PIPE_SUBSTITUTE: &str = "\u{a6}";

/// Ends the name of a process that gets no notifications. The scripts reserve a lock for its waiters, which poll.
const POLLS_SUFFIX: &str = "-polls";

/// Returns a unique, readable name: `<host>:<process id>:<random>`. Labels are appended to the host, so that older
/// pilotman versions display them too.
pub(crate) fn name(environment: &Environment, polls: bool) -> String {
    let host = environment.labelled(&host_name(), usize::MAX).replace('|', PIPE_SUBSTITUTE);
    let suffix = if polls { POLLS_SUFFIX } else { "" };
    format!("{host}:{}:{:016x}{suffix}", std::process::id(), SystemRandom::new().next())
}

/// Returns whether the waiters of this process poll.
pub(crate) fn polls(name: &str) -> bool {
    name.ends_with(POLLS_SUFFIX)
}

/// Returns the name for display, without its random part.
pub(crate) fn shown(name: &str) -> String {
    let mut parts = name.rsplitn(3, ':');
    match (parts.next(), parts.next(), parts.next()) {
        (Some(_), Some(pid), Some(host)) => format!("pid {pid} on {}", host.replace(PIPE_SUBSTITUTE, "|")),
        _ => printable(name, 200),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_shown_without_its_random_part() {
        assert_eq!(shown("web-1:42:0000000000000007"), "pid 42 on web-1");
        assert_eq!(shown("web-1 run=http://ci/7:42:0000000000000007"), "pid 42 on web-1 run=http://ci/7");
        assert_eq!(
            shown(&format!("web-1 command=\"a {PIPE_SUBSTITUTE} b\":42:7")),
            "pid 42 on web-1 command=\"a | b\""
        );
        assert_eq!(shown("something else"), "something else");
    }
}
