//! Warns of locks that exclude fewer processes than their user may think.

use pilotman::backend::Finding;

use super::{Backend, Origin, VARIABLE, default};

const IN_CONTAINER: &str = "the default backend keeps its files inside this container";

impl Backend {
    /// Returns a warning for a scheduled job whose records would be private to its container, and vanish with it.
    pub(crate) fn container_warning(&self) -> Option<String> {
        self.is_private_to_container()
            .then(|| format!("{IN_CONTAINER}, so each container runs the job for itself; {}", container_advice()))
    }

    /// Returns a warning for a scheduler on the default backend, which no other machine shares.
    #[cfg(unix)]
    pub(crate) fn default_warning(&self) -> Option<String> {
        if self.origin != Origin::Default {
            return None;
        }
        let warning = self.container_warning().unwrap_or_else(|| {
            format!(
                "the default backend keeps its files on this machine, so each machine runs every job for itself; \
                 set {VARIABLE} to a server"
            )
        });
        Some(self.offer_default(&warning))
    }

    /// Returns a warning for a candidate that may lead beside another one.
    pub(crate) fn election_warning(&self) -> Option<String> {
        if !self.is_private_to_container() {
            return None;
        }
        Some(self.offer_default(&format!("{IN_CONTAINER}, so each container leads; {}", container_advice())))
    }

    pub(super) fn container_note(&self) -> Option<Finding> {
        self.is_private_to_container().then(|| {
            Finding::note("container", format!("{IN_CONTAINER}, so its locks don't exclude other containers"))
                .advice(container_advice())
        })
    }

    fn is_private_to_container(&self) -> bool {
        self.origin == Origin::Default && default::is_in_container()
    }

    /// Adds the way to keep the default backend without the warning.
    fn offer_default(&self, warning: &str) -> String {
        format!("{warning}, or to {} to keep the default", self.url)
    }
}

fn container_advice() -> String {
    format!("set {VARIABLE} to a server or to a volume on this machine")
}
