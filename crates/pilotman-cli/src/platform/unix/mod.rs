//! Unix. A job runs under two processes, so that either can end it if the other is killed: see [`wrapper`].

mod arguments;
mod child;
mod environment;
mod files;
mod host;
mod job;
mod job_group;
mod procfs;
pub(crate) mod relay;
mod runners;
mod signals;
mod spawn;
mod terminal;
mod tree;
mod wrapper;

pub(crate) use arguments::overwrite_arguments;
pub(crate) use files::{
    DEFAULT_PATH, check_executable, executable_names, is_on_read_only_or_9p_mount, open_status_output,
    wait_until_output_is_unread,
};
pub(crate) use host::{Host, Notice};
pub(crate) use job::ProcessTree;
pub(crate) use nix::sys::signal::Signal;
pub(crate) use procfs::is_descendant_of;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
pub(crate) use procfs::wrapper_of_guardian;
pub(crate) use runners::{Runner, Runners};
pub(crate) use signals::{before_interruption, exit, init, is_ignored_by_job, parse_signal, wake};
pub(crate) use terminal::{advise_on_secret, has_the_terminal};
pub(crate) use tree::kill_leftovers;
