//! A running job, in a job object.

#![expect(unsafe_code, reason = "job objects have no safe wrapper")]

use std::cell::RefCell;
use std::marker::PhantomData;
use std::os::windows::io::{AsHandle, AsRawHandle, HandleOrInvalid, HandleOrNull, OwnedHandle};
use std::os::windows::process::CommandExt;
use std::process::{Child, Command};
use std::rc::Rc;
use std::time::Duration;
use std::{io, ptr, thread};

use pilotman::clock::Time;
use windows_sys::Win32::Foundation::FALSE;
use windows_sys::Win32::System::Diagnostics::ToolHelp::{
    CreateToolhelp32Snapshot, TH32CS_SNAPTHREAD, THREADENTRY32, Thread32First, Thread32Next,
};
use windows_sys::Win32::System::JobObjects::{
    AssignProcessToJobObject, CreateJobObjectW, JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE,
    JOBOBJECT_BASIC_ACCOUNTING_INFORMATION, JOBOBJECT_EXTENDED_LIMIT_INFORMATION, JobObjectBasicAccountingInformation,
    JobObjectExtendedLimitInformation, QueryInformationJobObject, SetInformationJobObject, TerminateJobObject,
};
use windows_sys::Win32::System::Threading::{
    CREATE_SUSPENDED, INFINITE, OpenThread, ResumeThread, THREAD_SUSPEND_RESUME, WaitForSingleObject,
};
use windows_sys::core::BOOL;

use super::host::{Host, Notice, Signal, wake};
use crate::exit::{Code, Ending, Failure};
use crate::platform::common::{Demand, Launch, StartError, now};

/// The statuses that begin with this digit are those of a crash or of Ctrl-C.
const ERROR_STATUS_DIGIT: u32 = 0xC;

thread_local! {
    /// The processes of the last job, which a loss after its end must still reach.
    static LAST_JOB: RefCell<Option<Rc<JobObject>>> = const { RefCell::new(None) };
}

/// The command and its descendants. Dropping an unfinished job kills them all.
#[derive(Debug)]
pub(crate) struct ProcessTree<'a> {
    object: Rc<JobObject>,
    child: Child,
    status: Option<u32>,
    is_finished: bool,
    host: PhantomData<&'a Host>,
}

impl<'a> ProcessTree<'a> {
    /// How often to check whether the job's processes have ended.
    pub(crate) const KILL_INTERVAL: Duration = Duration::from_millis(10);

    pub(crate) fn start(_: &'a Host, launch: &Launch<'_>) -> Result<Self, StartError> {
        let failed = |error| StartError::Other(Failure::internal("can't put the command into a job object", error));
        let object = Rc::new(JobObject::new().map_err(failed)?);
        // cmd.exe would take a `/` in a relative path for an option.
        let mut command = Command::new(std::path::absolute(launch.file).map_err(StartError::Program)?);
        for (name, value) in launch.variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        super::arguments::add(&mut command, launch.command.get(1..).unwrap_or_default());
        // The process must be in the job object before it can start others.
        let child = command.creation_flags(CREATE_SUSPENDED).spawn();
        let child = child.map_err(StartError::Program)?;
        let mut job = Self { object, child, status: None, is_finished: false, host: PhantomData };
        if let Err(error) = job.object.add(&job.child).and_then(|()| wake_at_exit(&job.child)) {
            // The process may be outside the job object. It has not run yet.
            let _ = job.child.kill();
            return Err(failed(error));
        }
        if now() >= launch.deadline {
            let message = "the command was not started: the hold ended while it was loading";
            return Err(StartError::Other(Failure::new(Code::Lost, message)));
        }
        resume(&job.child).map_err(StartError::Program)?;
        LAST_JOB.set(Some(job.object.clone()));
        Ok(job)
    }

    /// Returns how the command has ended, if it has.
    pub(crate) fn ending(&mut self) -> Result<Option<Ending>, Failure> {
        let status = self.child.try_wait().map_err(|error| Failure::internal("can't wait for the command", error))?;
        self.status = status.and_then(|status| status.code()).map(i32::cast_unsigned);
        Ok(self.status.map(Ending::Child))
    }

    /// Returns whether the command's end shows that it was cut short.
    pub(crate) fn was_interrupted(&self) -> bool {
        self.status.is_some_and(|status| status >> 28 == ERROR_STATUS_DIGIT)
    }

    /// Returns whether processes that the ended command started are still running.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.object.has_processes()
    }

    /// Returns when to look at the job again. Nothing announces the end of the leftovers.
    pub(crate) fn tend(&mut self) -> Result<Time, Failure> {
        Ok(self.status.map_or(Time::NEVER, |_| now().after(Self::KILL_INTERVAL)))
    }

    /// Returns what a notice asks of the job, which has got it from the console too.
    pub(crate) fn forward(&mut self, notice: Notice) -> Result<Option<Demand>, Failure> {
        Ok(Some(match notice {
            Notice::CtrlC | Notice::Close => Demand::End,
            // Java only prints its threads.
            Notice::CtrlBreak => Demand::Ambiguous { signal: notice as i32 },
        }))
    }

    pub(crate) fn signal_loss(&mut self, signal: Signal) -> Result<(), Failure> {
        match signal {}
    }

    /// Ends all processes, because the lock is lost.
    pub(crate) fn terminate(&mut self) -> Result<(), Failure> {
        self.kill(Time::ZERO)
    }

    /// Ends the processes that outlived the command. Returns what to tell the user about that.
    pub(crate) fn terminate_leftovers(&mut self) -> Result<&'static str, Failure> {
        self.terminate().map(|()| "terminated them")
    }

    /// Kills all processes without waiting.
    pub(crate) fn kill(&self, _guardian_deadline: Time) -> Result<(), Failure> {
        self.object.terminate().map_err(|error| Failure::internal("can't end the command", error))
    }

    /// Cleans up after the command has ended. With `kill`, also kills what is left and waits for that. Otherwise, what
    /// is left may outlive this process. Returns a warning if that fails.
    pub(crate) fn finish(&mut self, kill: Option<Time>) -> Result<Option<String>, Failure> {
        self.is_finished = true;
        if kill.is_some() {
            return Ok(self.object.empty());
        }
        let refusal = self.object.set_limits(0).err();
        Ok(refusal.map(|error| format!("processes that the command left behind will end with pilotman: {error}")))
    }

    /// Returns `false`: no lock can be inherited.
    pub(crate) fn has_inherited_lock(&self) -> bool {
        false
    }
}

impl Drop for ProcessTree<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.object.empty();
        }
    }
}

/// Kills what the last job left behind, and waits for that. Returns a warning if that fails.
pub(crate) fn kill_leftovers(_guardian_deadline: Time) -> Option<String> {
    LAST_JOB.take()?.empty()
}

#[derive(Debug)]
struct JobObject(OwnedHandle);

impl JobObject {
    /// Creates an object whose processes end when its handle is closed. Children don't inherit the handle.
    fn new() -> io::Result<Self> {
        // SAFETY: both arguments may be null, and the call returns a new handle or null.
        let handle = unsafe { HandleOrNull::from_raw_handle(CreateJobObjectW(ptr::null(), ptr::null())) };
        let object = Self(handle.try_into().map_err(|_| io::Error::last_os_error())?);
        object.set_limits(JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE).map(|()| object)
    }

    fn set_limits(&self, flags: u32) -> io::Result<()> {
        let mut limits = JOBOBJECT_EXTENDED_LIMIT_INFORMATION::default();
        limits.BasicLimitInformation.LimitFlags = flags;
        let class = JobObjectExtendedLimitInformation;
        let size = size_of_val(&limits) as u32;
        // SAFETY: the handle is open, and the buffer has the type and size that the class demands.
        check(unsafe { SetInformationJobObject(self.0.as_raw_handle(), class, (&raw const limits).cast(), size) })
    }

    fn add(&self, child: &Child) -> io::Result<()> {
        // SAFETY: both handles are open.
        check(unsafe { AssignProcessToJobObject(self.0.as_raw_handle(), child.as_raw_handle()) })
    }

    fn has_processes(&self) -> bool {
        let mut counts = JOBOBJECT_BASIC_ACCOUNTING_INFORMATION::default();
        let class = JobObjectBasicAccountingInformation;
        let size = size_of_val(&counts) as u32;
        let buffer = (&raw mut counts).cast();
        // SAFETY: the handle is open, and the buffer has the type and size that the class demands.
        let result = unsafe { QueryInformationJobObject(self.0.as_raw_handle(), class, buffer, size, ptr::null_mut()) };
        check(result).is_ok() && counts.ActiveProcesses > 0
    }

    /// The processes get the status that `TERM` gives on Unix.
    fn terminate(&self) -> io::Result<()> {
        // SAFETY: the handle is open.
        check(unsafe { TerminateJobObject(self.0.as_raw_handle(), 128 + Notice::Close as u32) })
    }

    /// Terminates the processes and waits for them. Returns a warning if that fails.
    fn empty(&self) -> Option<String> {
        while self.has_processes() {
            if let Err(error) = self.terminate() {
                return Some(format!("can't end the processes of the job, which continue without the lock: {error}"));
            }
            thread::sleep(ProcessTree::KILL_INTERVAL);
        }
        None
    }
}

/// Wakes the main thread when `child` has ended.
fn wake_at_exit(child: &Child) -> io::Result<()> {
    let process = child.as_handle().try_clone_to_owned()?;
    let wait = move || {
        // SAFETY: the handle is open.
        unsafe { WaitForSingleObject(process.as_raw_handle(), INFINITE) };
        wake();
    };
    thread::Builder::new().name("pilotman-child".into()).spawn(wait).map(drop)
}

/// Lets a suspended process run. The standard library doesn't reveal its thread, so search for it.
fn resume(child: &Child) -> io::Result<()> {
    // SAFETY: the call returns a new handle or the invalid one.
    let threads = unsafe { HandleOrInvalid::from_raw_handle(CreateToolhelp32Snapshot(TH32CS_SNAPTHREAD, 0)) };
    let threads = OwnedHandle::try_from(threads).map_err(|_| io::Error::last_os_error())?;
    let mut entry = THREADENTRY32 { dwSize: size_of::<THREADENTRY32>() as u32, ..THREADENTRY32::default() };
    // SAFETY: the handle is open, and the entry states its size.
    check(unsafe { Thread32First(threads.as_raw_handle(), &raw mut entry) })?;
    while entry.th32OwnerProcessID != child.id() {
        // SAFETY: as above.
        check(unsafe { Thread32Next(threads.as_raw_handle(), &raw mut entry) })?;
    }
    // SAFETY: the call returns a new handle or null.
    let thread = unsafe { HandleOrNull::from_raw_handle(OpenThread(THREAD_SUSPEND_RESUME, FALSE, entry.th32ThreadID)) };
    let thread = OwnedHandle::try_from(thread).map_err(|_| io::Error::last_os_error())?;
    // SAFETY: the handle is open.
    check(BOOL::from(unsafe { ResumeThread(thread.as_raw_handle()) } != u32::MAX))
}

fn check(result: BOOL) -> io::Result<()> {
    if result == FALSE { Err(io::Error::last_os_error()) } else { Ok(()) }
}
