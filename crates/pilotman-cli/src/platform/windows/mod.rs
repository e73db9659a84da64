//! Windows. One process holds the lock, and a job object contains the job. The system ends that object's processes when
//! this process dies.
//!
//! The job shares the console, so Ctrl-C and Ctrl-Break reach it directly. Windows can't send either to the job alone,
//! unless the job ignores Ctrl-C. So where Unix sends `TERM`, the job is terminated at once.

mod arguments;
mod files;
mod host;
mod job;

pub(crate) use files::{
    DEFAULT_PATH, advise_on_secret, check_executable, executable_names, open_status_output, profile_directory,
    wait_until_output_is_unread,
};
pub(crate) use host::{
    Host, Notice, Signal, before_interruption, exit, has_the_terminal, init, is_descendant_of, is_ignored_by_job,
    parse_signal, wake,
};
pub(crate) use job::{ProcessTree, kill_leftovers};
