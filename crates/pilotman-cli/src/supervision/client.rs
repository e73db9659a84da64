//! An open backend, and the means to call it without hanging.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use pilotman::backend::{Finding, Inspection, Severity};
use pilotman::clock::Time;
use pilotman::pilotman_core::backend::{Stage, Tuning};
use pilotman::unstable::LocksExt;
use pilotman::{Capabilities, Error, Locks, Primitive};

use super::main_loop::{MainLoop, on_thread};
use super::plan::WaitPlan;
use crate::args::Kind;
use crate::backend::{Backend, describe};
use crate::exit::{Code, Ending, Failure};
use crate::output::events::{Event, Reporter};
use crate::platform::{self, Suspend, now};

/// How long a single attempt may take to read the URL's password and certificate files. It equals the default connect
/// timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a phase ends the round early.
#[derive(Debug)]
pub(crate) enum Stop {
    Failed(Failure),
    /// Others held the lock until the wait ended.
    NotAcquired {
        waited: Duration,
        holders: Option<Box<Inspection>>,
        ending: Ending,
    },
    /// A signal, or a reason that is already reported.
    Exit(Ending),
}

impl<E: Into<Failure>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl Stop {
    /// Returns how `pilotman` ends.
    pub(crate) fn conclude(self, reporter: &Reporter) -> Result<Ending, Failure> {
        match self {
            Self::Failed(failure) => Err(failure),
            Self::NotAcquired { waited, holders, ending } => {
                reporter.report(&Event::NotAcquired { waited, inspection: holders.as_deref() });
                Ok(ending)
            }
            Self::Exit(ending) => Ok(ending),
        }
    }
}

/// Runs work that comes before the job, and that a signal ends.
pub(crate) async fn interruptible<T>(main_loop: &MainLoop, work: impl Future<Output = T>) -> Result<T, Stop> {
    main_loop.unless_interrupted(Suspend::Everything, work).await?.map_err(|signal| Stop::Exit(Ending::Signal(signal)))
}

pub(crate) struct Client<'a> {
    pub(crate) main_loop: &'a MainLoop,
    pub(crate) reporter: &'a Reporter,
    pub(crate) backend: Backend,
    pub(crate) locks: Locks,
    pub(crate) capabilities: Capabilities,
    pub(super) tuning: Tuning,
    /// Whether the backend has said in this round that others hold the lock.
    pub(super) is_contended: Cell<bool>,
    reported_warnings: RefCell<Vec<Finding>>,
}

impl<'a> Client<'a> {
    /// Opens the backend, which doesn't connect yet.
    pub(crate) async fn open(
        main_loop: &'a MainLoop,
        reporter: &'a Reporter,
        backend: Backend,
        kind: Kind,
        wait: WaitPlan,
    ) -> Result<Self, Stop> {
        let locks = if backend.is_local() {
            backend.open()?
        } else {
            let is_hurried = wait.limit.is_none() && !(wait.outlasts_outages && wait.retries_unreachable);
            let deadline = if is_hurried { now().after(OPEN_TIMEOUT) } else { wait.overrun(1) };
            let backend = backend.clone();
            let opened =
                interruptible(main_loop, main_loop.within(deadline, on_thread(move || backend.open()))).await?;
            let message = "timed out opening the backend; check that its password and certificate files can be read";
            opened.ok_or_else(|| Failure::new(Code::Unavailable, message))??.map_err(platform::advise_on_secret)?
        };

        let mut options = locks.default_options();
        options.retry_unreachable = wait.retries_unreachable;
        options.will_restart = wait.restarts;
        options.will_wait = wait.limit.is_some();
        options.wait_limit = wait.limit;
        let locks = locks.with_options(options);
        let locks = Locks::from(if kind.physical { locks.with_physical_names() } else { locks });

        reporter.explain(|| format!("backend: {}", backend.shown()));
        let capabilities = locks.capabilities();
        let tuning = locks.backend().tuning();
        Ok(Self {
            main_loop,
            reporter,
            backend,
            locks,
            capabilities,
            tuning,
            is_contended: Cell::new(false),
            reported_warnings: RefCell::default(),
        })
    }

    /// Fails if the backend can't keep the record of a job or an election.
    pub(crate) fn check_records(&self) -> Result<(), Failure> {
        if self.capabilities.records {
            return Ok(());
        }
        let message = format!(
            "the {} backend can't store records, which elections, ticks and --at-least need; \
             `pilotman backends --json` shows which backends have 'records'",
            self.locks.backend_kind()
        );
        Err(Failure::new(Code::Misconfigured, message))
    }

    pub(crate) fn warn_if_process_local(&self) {
        if !self.capabilities.cross_process {
            self.reporter.warn(&format!("a {} lock doesn't exclude other processes", self.locks.backend_kind()));
        }
    }

    /// Reports what the backend has noticed since the last call.
    pub(crate) fn report_warnings(&self) {
        let warnings = self.locks.warnings();
        let reported = self.reported_warnings.replace(warnings.clone());
        let is_new = |warning: &&Finding| warning.severity < Severity::Problem && !reported.contains(warning);
        for warning in warnings.iter().filter(is_new) {
            self.reporter.warn(&describe(warning));
        }
    }

    /// Says what to do about a lock that may outlive this process. Call it only after giving up all holds.
    pub(crate) fn stranded_locks_warning(&self) -> Option<String> {
        self.locks.warnings_at(Stage::Exiting).first().map(describe)
    }

    /// Returns why renewals fail, if the backend knows.
    pub(crate) fn loss_cause(&self) -> Option<String> {
        self.locks.warnings().iter().find(|warning| warning.severity == Severity::Problem).map(describe)
    }

    /// Moves a deadline that would leave a distant server too little time for a few requests.
    pub(super) fn allow_for_distance(&self, deadline: Time) -> Time {
        deadline.max(now().after(self.locks.round_trip() * 4))
    }

    /// Returns the length of the lease, if the backend has leases.
    pub(crate) fn lease(&self, requested: Option<Duration>) -> Option<Duration> {
        self.capabilities.lease.and_then(|bounds| requested.or(self.locks.default_options().lease).or(bounds.default))
    }

    pub(super) async fn inspect(&self, name: &str, primitive: Primitive) -> Result<Inspection, Error> {
        if self.tuning.may_block {
            let locks = self.locks.clone();
            let name = name.to_owned();
            // Without a thread, take the risk.
            if let Ok(result) = on_thread(move || pollster::block_on(locks.inspect(&name, primitive))).await {
                return result;
            }
        }
        self.locks.inspect(name, primitive).await
    }
}
