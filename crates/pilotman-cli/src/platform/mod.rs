//! Processes, signals and the terminal. Each system implements the items that this page exports.
//!
//! - A [`Host`] is this process. It waits for a [`Notice`], such as a signal, and says what that means without a job.
//! - A [`ProcessTree`] is the command and all processes that it starts. It passes notices on, and can be ended as a whole.

mod common;
#[cfg_attr(unix, path = "unix/mod.rs")]
#[cfg_attr(windows, path = "windows/mod.rs")]
mod system;

pub(crate) use common::{Demand, Launch, Output, StartError, Suspend, now};
#[cfg(windows)]
pub(crate) use system::profile_directory;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
pub(crate) use system::wrapper_of_guardian;
pub(crate) use system::{
    DEFAULT_PATH, Host, Notice, ProcessTree, Signal, advise_on_secret, before_interruption, check_executable,
    executable_names, exit, has_the_terminal, init, is_descendant_of, is_ignored_by_job, kill_leftovers,
    open_status_output, parse_signal, wait_until_output_is_unread, wake,
};
#[cfg(unix)]
pub(crate) use system::{Runner, Runners, is_on_read_only_or_9p_mount, overwrite_arguments, relay};
