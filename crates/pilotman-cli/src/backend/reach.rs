//! Refuses the default backend where it is not the intended one, or where its locks would exclude nobody.

use std::env;

use pilotman::backend::Finding;

use super::isolation::{self, Isolation};
use super::{Backend, CHOSEN_VARIABLE, Origin, VARIABLE, describe};
use crate::exit::{Code, Failure};

/// What a subcommand needs its locks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A plain lock, which may be meant only for the processes of one container.
    Lock,
    /// A job with a record, or an election. Those are meant for all replicas.
    Replicas,
}

impl Backend {
    /// Fails if the default backend must not serve this purpose here.
    pub(crate) fn check_reach(&self, purpose: Purpose) -> Result<(), Failure> {
        self.refusal(purpose).map_or(Ok(()), |refusal| Err(Failure::new(Code::Misconfigured, describe(&refusal))))
    }

    /// Returns why the default backend must not serve this purpose here.
    pub(crate) fn refusal(&self, purpose: Purpose) -> Option<Finding> {
        self.unintended_default().or_else(|| self.isolated_default(purpose))
    }

    /// Returns a problem if the user has meant to name a backend, but the name has not arrived.
    pub(super) fn unintended_default(&self) -> Option<Finding> {
        const HARM: &str = "so this call would use files on this machine, which don't exclude other machines";

        if self.origin != Origin::Default {
            return None;
        }
        let (what, advice) = if env::var_os(VARIABLE).is_some() {
            (format!("{VARIABLE} is empty, {HARM}"), format!("set {VARIABLE} to the backend's URL"))
        } else if env::var_os(CHOSEN_VARIABLE).is_some() {
            let what = format!("the outer job's --backend is not passed on, {HARM}");
            (what, format!("pass --backend here too, or set {VARIABLE} for the outer call to its backend's URL"))
        } else {
            return None;
        };
        Some(Finding::problem("backend", what).advice(self.offer_default(&advice)))
    }

    fn isolated_default(&self, purpose: Purpose) -> Option<Finding> {
        let (what, place) = match isolation::of(&self.default_directories)? {
            Isolation::Container if purpose == Purpose::Lock => return None,
            Isolation::Container => (
                "the default backend keeps its files inside this container, so each container would lead, and run \
                 each job, for itself",
                "a server, or to a volume on this machine",
            ),
            Isolation::Pod => (
                "the default backend keeps its files inside this pod, so its locks would not exclude other pods",
                "a backend that all pods share",
            ),
            Isolation::PrivateTmp => (
                "this service can't see its user's home or the shared /var/tmp (ProtectHome=, PrivateTmp=), so the \
                 default backend's locks would not exclude other jobs",
                "a server, or to a directory that they share",
            ),
        };
        let advice = format!("set {VARIABLE} to {place}");
        Some(Finding::problem("container", what).advice(self.offer_default(&advice)))
    }

    /// Returns a warning for a scheduler on the default backend, which no other machine shares.
    #[cfg(unix)]
    pub(crate) fn default_warning(&self) -> Option<String> {
        (self.origin == Origin::Default).then(|| {
            self.offer_default(&format!(
                "the default backend keeps its files on this machine, so each machine runs every job for itself; \
                 set {VARIABLE} to a server"
            ))
        })
    }

    /// Adds the way to keep the default backend's locks.
    fn offer_default(&self, advice: &str) -> String {
        format!("{advice}; to keep the default backend's locks, set {VARIABLE}='{}'", self.url)
    }
}
