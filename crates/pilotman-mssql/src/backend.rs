//! Implements the `Backend` trait for SQL Server.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, Holder, Inspect,
    Inspection, Leftover, List, ListFilter, Page, Prepared, Prune, Tuning,
};
use pilotman_core::{Capabilities, Error, Fencing, LockOptions, Result, Target, Waiting};
use pilotman_session::{Session, Sessions, VisitKind, delegate_records, delegate_to_sessions};

use crate::connect::Connector;
use crate::locking::MsSqlDriver;
use crate::names::Resource;
use crate::options::MsSql;
use crate::request::MsSqlRequest;
use crate::{doctor, inspect};

/// The SQL Server backend, based on `sp_getapplock`. See the [crate documentation](crate).
pub struct MsSqlBackend {
    sessions: Sessions<MsSqlDriver>,
    connector: Arc<Connector>,
}

impl MsSqlBackend {
    /// Creates a backend for this server. It doesn't connect yet.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if a session limit or the heartbeat is zero, or the prefix contains a NUL.
    pub fn new(mssql: MsSql) -> Result<Self> {
        if mssql.naming.prefix.contains('\0') {
            return Err(Error::misconfigured("the prefix contains a NUL"));
        }
        let options = mssql.sessions.clone();
        let connector = Arc::new(Connector::new(mssql));
        Ok(Self { sessions: Sessions::new(MsSqlDriver(connector.clone()), options)?, connector })
    }

    /// Returns the number of open sessions.
    pub fn open_sessions(&self) -> usize {
        self.sessions.open_sessions()
    }

    /// Kills the sessions that hold the target. If `only` is set, kills only the holders in that list.
    async fn end_holders(&self, target: &Target, only: Option<Vec<Holder>>) -> Result<Vec<Holder>> {
        let resources = self.resources(target)?;
        self.sessions
            .visit(move |session| {
                Box::pin(async move { inspect::end_holders(session, &resources, only.as_deref()).await })
            })
            .await
    }

    fn lock_key(&self, target: &Target) -> Option<Arc<Resource>> {
        self.connector.mssql.naming.resource(target).ok().map(Arc::new)
    }

    async fn find_holders(&self, target: &Target, kind: VisitKind) -> Result<Inspection> {
        let resources = self.resources(target)?;
        let target = target.clone();
        let inspection = self.sessions.query(kind, move |session, _| {
            Box::pin(async move { inspect::inspect(session, &target, &resources).await })
        });
        inspection.await
    }

    fn resources(&self, target: &Target) -> Result<inspect::Resources> {
        inspect::resources(target, &self.connector.mssql.naming)
    }
}

impl fmt::Debug for MsSqlBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MsSqlBackend").field("sessions", &self.sessions).finish()
    }
}

delegate_records!(MsSqlBackend);

impl Backend for MsSqlBackend {
    fn kind(&self) -> &'static str {
        "mssql"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        capabilities.writer_preference = true;
        capabilities.fifo = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens keep increasing across restarts, crashes, failovers and restores from a \
                                      backup, unless the server's clock goes back.";
        capabilities.waiting = Waiting::Queue;
        capabilities.loss = true;
        capabilities.cross_process = true;
        capabilities.mutex_is_writer = true;
        capabilities.frees_dead_holder_within = Duration::from_millis(500);
        capabilities.force_release_ends_session = true;
        capabilities.physical_names = true;
        capabilities.unverified = Some(
            "Unverified against a real server: tested on a stand-in that implements the protocol and the locks as \
             Microsoft documents them.",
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
        tuning.wait_probe_interval = Some(self.connector.mssql.sessions.heartbeat.saturating_mul(2));
        tuning.bounds_attempts = true;
        tuning.queues_single_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.connector.environment.set(environment.clone());
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        let resource = self.connector.mssql.naming.resource(target)?;
        Ok(Arc::new(MsSqlRequest::new(target, resource, options.token)))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.connector.mssql.naming.resource(target).map(|resource| resource.name.to_string())
    }

    delegate_to_sessions!(MsSqlRequest);

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.sessions.visit(|session| {
            Box::pin(async move {
                session.ping().await?;
                session.check_database()
            })
        }))
    }
}

impl Inspect for MsSqlBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.find_holders(target, VisitKind::Lookup))
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let resource = Arc::new(self.connector.mssql.naming.resource(target)?);
            let query = self.sessions.may_be_held(
                target,
                |held| self.lock_key(held),
                move |session, _| Box::pin(async move { inspect::may_be_held(session, &resource).await }),
            );
            query.await
        })
    }

    fn shows_all_kinds(&self) -> bool {
        true
    }
}

impl List for MsSqlBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(self.sessions.visit(|session| Box::pin(inspect::list(session)))))
    }
}

impl ForceRelease for MsSqlBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holders(target, only.map(<[_]>::to_vec)))
    }
}

impl Prune for MsSqlBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(self.sessions.prune_records(older_than, is_dry_run)))
    }
}

impl Diagnose for MsSqlBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        let sessions = &self.connector.mssql.sessions;
        let session_limits = (sessions.max_sessions, sessions.max_waiting.min(sessions.max_sessions));
        Box::pin(
            self.sessions
                .visit(move |session| Box::pin(async move { doctor::diagnose(session, session_limits).await })),
        )
    }
}

impl Describe for MsSqlBackend {
    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}
