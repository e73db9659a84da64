//! Implements the engine's `Backend` trait for Oracle Database.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, Holder, Inspect,
    Inspection, Leftover, List, ListFilter, Page, Prepared, Prune, Tuning,
};
use pilotman_core::{Capabilities, Error, Fencing, LockOptions, Primitive, Result, Target, Waiting};
use pilotman_session::{Sessions, VisitKind, delegate_records, delegate_to_sessions};

use crate::connect::Connector;
use crate::driver::Driver;
use crate::locking::OracleDriver;
use crate::names::LockName;
use crate::options::{MIN_HEARTBEAT, Oracle};
use crate::request::OracleRequest;
use crate::{doctor, inspect};

/// A backend that implements locks with `DBMS_LOCK`. See the [crate documentation](crate).
///
/// # Rare cases
///
/// - A waiter whose process is stopped blocks the others if it was upgrading, was just taking its turn, or has missed
///   three turns. A waiter for a semaphore keeps a permit if it was just taking one.
pub struct OracleBackend {
    sessions: Sessions<OracleDriver>,
    connector: Arc<Connector>,
}

impl OracleBackend {
    /// Creates a backend for this database. Doesn't connect yet.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if an option is invalid, the heartbeat is shorter than 2 s, the options allow no
    /// session, or the record table names a schema and the token sequence doesn't. Returns `Unsupported` if the
    /// selected driver is not built in.
    pub fn new(oracle: Oracle) -> Result<Self> {
        let driver = driver(&oracle)?;
        Self::with_driver(oracle, driver)
    }

    /// Creates a backend with a custom driver, for tests.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::new`].
    pub(crate) fn with_driver(oracle: Oracle, driver: Arc<dyn Driver>) -> Result<Self> {
        if oracle.sessions.heartbeat < MIN_HEARTBEAT {
            return Err(Error::misconfigured(format!(
                "the heartbeat is shorter than {MIN_HEARTBEAT:?}, the minimum for checks during a wait"
            )));
        }
        if oracle.quoted_record_table().contains('.') && !oracle.token_sequence.contains('.') {
            return Err(Error::misconfigured("record-table names a schema, but token-sequence doesn't").with_advice(
                "add the schema to token-sequence too: tokens order the records, so users who share the table must \
                 share the sequence",
            ));
        }
        let options = oracle.sessions.clone();
        let connector = Arc::new(Connector::new(oracle, driver));
        Ok(Self { sessions: Sessions::new(OracleDriver(connector.clone()), options)?, connector })
    }

    /// Returns the number of open sessions.
    pub fn open_sessions(&self) -> usize {
        self.sessions.open_sessions()
    }

    /// Kills the sessions that hold `target`. If `only` is set, kills only the sessions of the listed holders.
    async fn end_holders(&self, target: &Target, only: Option<Vec<Holder>>) -> Result<Vec<Holder>> {
        let lock = self.request(target, false)?;
        self.sessions
            .visit(move |session| Box::pin(async move { inspect::end_holders(session, &lock, only.as_deref()).await }))
            .await
    }

    /// Builds the lock request for `target`. Sends nothing.
    fn request(&self, target: &Target, wants_token: bool) -> Result<OracleRequest> {
        let name = if target.name.is_physical() {
            LockName::physical(target.name.as_str())?
        } else {
            LockName::new(target.name.as_str(), target.primitive, &self.connector.oracle)?
        };
        if let Primitive::Permit(_) = target.primitive {
            name.ensure_semaphore()?;
        }
        Ok(OracleRequest::new(name, target.primitive, wants_token))
    }

    fn lock_key(&self, target: &Target) -> Option<LockName> {
        self.request(target, false).ok().map(|request| request.name)
    }

    async fn find_holders(&self, target: &Target, kind: VisitKind) -> Result<Inspection> {
        let lock = self.request(target, false)?;
        let target = target.clone();
        let inspection = self.sessions.query(kind, move |session, is_checked| {
            Box::pin(async move {
                if !is_checked {
                    session.check_if_due().await?;
                }
                inspect::inspect(session, &lock, &target).await
            })
        });
        inspection.await
    }
}

delegate_records!(OracleBackend);

/// Returns the driver that the options select.
fn driver(oracle: &Oracle) -> Result<Arc<dyn Driver>> {
    if oracle.client_library {
        #[cfg(feature = "odpi")]
        return Ok(Arc::new(crate::driver::odpi::Odpi::new(oracle)?));
        #[cfg(not(feature = "odpi"))]
        return Err(missing_driver_error("the client library", "odpi"));
    } else {
        #[cfg(feature = "thin")]
        return Ok(Arc::new(crate::driver::thin::Thin::new(oracle)?));
        #[cfg(not(feature = "thin"))]
        return Err(missing_driver_error("the thin driver", "thin"));
    }
}

#[cfg(not(all(feature = "odpi", feature = "thin")))]
fn missing_driver_error(what: &str, feature: &str) -> Error {
    Error::unsupported(format!("{what} is not built in")).with_advice(format!("enable the feature '{feature}'"))
}

impl fmt::Debug for OracleBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OracleBackend").field("sessions", &self.sessions).finish()
    }
}

impl Backend for OracleBackend {
    fn kind(&self) -> &'static str {
        "oracle"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens keep increasing across restarts and crashes, among clients that use the \
                                      same sequence. By default each user has a separate sequence; to share one, \
                                      specify its owner and name. Tokens can go back after a restore from a backup, \
                                      or after a failover if the new primary lacks the old one's last writes, \
                                      unless the user can read V$CONTAINERS and alter the sequence. A \
                                      cluster (RAC) needs a sequence with ORDER, which pilotman sets when it creates \
                                      one.";
        capabilities.waiting = Waiting::Queue;
        capabilities.loss = true;
        capabilities.cross_process = true;
        capabilities.mutex_is_writer = true;
        // The database normally notices a lost client at once. If the session is waiting for a lock, the database
        // notices when the current request ends, after one second at most.
        capabilities.frees_dead_holder_within = Duration::from_millis(1100);
        capabilities.force_release_ends_session = true;
        capabilities.physical_names = true;
        capabilities.unverified = Some(
            "This is unverified against a real server. Tested on a stand-in that behaves as DBMS_LOCK is documented.",
        );
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.list = Some(self);
        extensions.force_release = Some(self);
        extensions.prune = Some(self);
        extensions.diagnose = Some(self);
        extensions.describe = Some(self);
        extensions.records = Some(self);
        extensions.upgrade = Some(&self.sessions);
        extensions.shared_reads = Some(&self.sessions);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning.queues_single_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.connector.environment.set(environment.clone());
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.request(target, options.token)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.request(target, false).map(|request| request.name.as_str().to_owned())
    }

    delegate_to_sessions!(OracleRequest);

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.sessions.visit(|session| {
            Box::pin(async move {
                inspect::check(session).await?;
                session.refuse_pooled_server()
            })
        }))
    }
}

impl Inspect for OracleBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.find_holders(target, VisitKind::Lookup))
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let lock = self.request(target, false)?;
            let query = self.sessions.may_be_held(
                target,
                |held| self.lock_key(held),
                move |session, _| Box::pin(async move { inspect::is_in_use(session, &lock).await }),
            );
            query.await
        })
    }
}

impl List for OracleBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(self.sessions.visit(|session| Box::pin(async move { inspect::list(session).await }))))
    }
}

impl ForceRelease for OracleBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holders(target, only.map(<[_]>::to_vec)))
    }
}

impl Prune for OracleBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(self.sessions.prune_records(older_than, is_dry_run)))
    }
}

impl Diagnose for OracleBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        let max_sessions = self.connector.oracle.sessions.max_sessions;
        Box::pin(
            self.sessions.visit(move |session| Box::pin(async move { doctor::diagnose(session, max_sessions).await })),
        )
    }
}

impl Describe for OracleBackend {
    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}
