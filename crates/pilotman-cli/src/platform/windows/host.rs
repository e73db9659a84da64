//! This process, and the console's control events.

use std::io;
use std::ops::ControlFlow;
use std::os::windows::io::{AsRawHandle, HandleOrNull, OwnedHandle};
use std::sync::{OnceLock, mpsc};

use pilotman::clock::Time;
use windows_sys::Win32::Foundation::{ERROR_ACCESS_DENIED, FALSE, TRUE, WAIT_TIMEOUT};
use windows_sys::Win32::System::Console::{
    CTRL_BREAK_EVENT, CTRL_C_EVENT, CTRL_CLOSE_EVENT, CTRL_SHUTDOWN_EVENT, SetConsoleCtrlHandler,
};
use windows_sys::Win32::System::Threading::{OpenProcess, PROCESS_SYNCHRONIZE, WaitForSingleObject};
use windows_sys::core::BOOL;

use crate::exit::{Ending, Failure};
use crate::platform::common::{Suspend, wait_time};

/// The way to the main thread. `None` only wakes it.
static NOTICES: OnceLock<mpsc::Sender<Option<Notice>>> = OnceLock::new();

/// A control event. Its value is the number of the Unix signal that corresponds to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notice {
    CtrlC = 2,
    CtrlBreak = 3,
    /// The console is being closed, or the system is shutting down.
    Close = 15,
}

/// There is no signal that `--on-lost` could send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {}

pub(crate) fn parse_signal(_: &str) -> Result<Signal, &'static str> {
    Err("Windows has no signals; use kill or ignore")
}

/// A console has no background.
pub(crate) fn has_the_terminal() -> bool {
    true
}

pub(crate) fn is_ignored_by_job(signal: Signal) -> bool {
    match signal {}
}

/// Does nothing: Ctrl-C ends the process at once.
pub(crate) fn before_interruption(_: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    Ok(())
}

#[derive(Debug)]
pub(crate) struct Host(mpsc::Receiver<Option<Notice>>);

impl Host {
    /// Takes over the control events. A process has one `Host`.
    pub(crate) fn new() -> Result<Self, Failure> {
        let (sender, notices) = mpsc::channel();
        NOTICES.get_or_init(|| sender);
        #[expect(unsafe_code, reason = "a system call without a safe wrapper")]
        // SAFETY: the handler has the required type, and may run on any thread.
        if unsafe { SetConsoleCtrlHandler(Some(handle_event), TRUE) } == FALSE {
            return Err(Failure::internal("can't handle Ctrl-C", io::Error::last_os_error()));
        }
        Ok(Self(notices))
    }

    /// Like [`Self::new`]. A job needs no second process here.
    pub(crate) fn for_jobs() -> Result<ControlFlow<Ending, Self>, Failure> {
        Self::new().map(ControlFlow::Continue)
    }

    /// Does nothing: no process can leave a job object.
    pub(crate) fn track_descendants(&self, _warn: impl Fn(&str)) {}

    /// Returns `false`: only a job knows its processes.
    pub(crate) fn is_childless(&self) -> bool {
        false
    }

    pub(crate) fn pid(&self) -> u32 {
        std::process::id()
    }

    /// Waits for a notice. Returns `None` by `deadline`, or after [`wake`].
    pub(crate) fn next(&self, deadline: Time) -> Result<Option<Notice>, Failure> {
        // Wakeups that have piled up count as one.
        let first = self.0.recv_timeout(wait_time(deadline)).ok().flatten();
        Ok(first.or_else(|| self.0.try_iter().flatten().next()))
    }

    /// Returns the signal by which this process must end after a notice, while no job runs.
    pub(crate) fn interruption(&self, notice: Notice, _: Suspend) -> Result<Option<i32>, Failure> {
        Ok(Some(notice as i32))
    }

    /// Does nothing: this process is never suspended.
    pub(crate) fn resume(&self) {}
}

extern "system" fn handle_event(event: u32) -> BOOL {
    match event {
        CTRL_C_EVENT => send(Some(Notice::CtrlC)),
        CTRL_BREAK_EVENT => send(Some(Notice::CtrlBreak)),
        CTRL_CLOSE_EVENT | CTRL_SHUTDOWN_EVENT => {
            send(Some(Notice::Close));
            // The system ends the process when this handler returns, or else after a few seconds.
            loop {
                std::thread::park();
            }
        }
        // A service is told of every user's logoff.
        _ => {}
    }
    TRUE
}

fn send(notice: Option<Notice>) {
    // Without a receiver, the process is exiting.
    if let Some(notices) = NOTICES.get() {
        let _ = notices.send(notice);
    }
}

/// Wakes the main thread from any thread.
pub(crate) fn wake() {
    send(None);
}

/// Does nothing: a new process needs no preparation.
pub(crate) fn init() {}

/// Ends this process. All output must already be flushed.
pub(crate) fn exit(ending: Ending) -> ! {
    std::process::exit(ending.status().cast_signed())
}

/// Returns whether `ancestor` is alive. Windows forgets the ancestry of a process when its parent ends.
#[expect(unsafe_code, reason = "system calls without a safe wrapper")]
pub(crate) fn is_descendant_of(ancestor: u32) -> bool {
    // SAFETY: the call returns a new handle or null.
    let process = unsafe { HandleOrNull::from_raw_handle(OpenProcess(PROCESS_SYNCHRONIZE, FALSE, ancestor)) };
    match OwnedHandle::try_from(process) {
        // SAFETY: the handle is open.
        Ok(process) => WAIT_TIMEOUT == unsafe { WaitForSingleObject(process.as_raw_handle(), 0) },
        Err(_) => io::Error::last_os_error().raw_os_error() == Some(ERROR_ACCESS_DENIED.cast_signed()),
    }
}
