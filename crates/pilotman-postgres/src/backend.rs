//! Implements the `Backend` trait for PostgreSQL.

mod neighbours;
mod search_path;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{
    Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, Holder, Inspect,
    Inspection, Leftover, List, ListFilter, Page, Prepared, Prune, Stage, Tuning,
};
use pilotman_core::{Capabilities, Error, Fencing, LockOptions, Name, NameRule, Primitive, Result, Target, Waiting};
use pilotman_session::unstable::names::postgres::for_lock;
use pilotman_session::unstable::table::compare_hosts;
use pilotman_session::{Lookups, Sessions, VisitKind, delegate_records, delegate_to_sessions};

use crate::connect::Connector;
use crate::inspect::{Lock, LockRow};
use crate::key::PostgresKey;
use crate::locking::PostgresDriver;
use crate::options::{Postgres, Scope};
use crate::request::PostgresRequest;
use crate::table::TableConnector;
use crate::{doctor, inspect};

/// The backend for PostgreSQL advisory locks. See the [crate documentation](crate).
///
/// # Rare cases
///
/// - Tokens can repeat if a backup is restored within a second of the last one that was issued.
/// - A force release can't end a prepared transaction.
/// - Before PostgreSQL 14, a first waiter whose process is stopped blocks a semaphore.
pub struct PostgresBackend {
    sessions: Sessions<PostgresDriver>,
    connector: Arc<Connector>,
    inspections: Lookups<Vec<Lock>, Vec<LockRow>>,
    /// The schema that the options select.
    schema: Option<String>,
}

impl PostgresBackend {
    /// Creates a backend for this database. It doesn't connect yet.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if a session limit or the heartbeat is zero, or the prefix is invalid.
    /// Also for [`Scope::Lease`], which needs [`Postgres::into_backend`].
    pub fn new(postgres: Postgres) -> Result<Self> {
        postgres.refuse_table()?;
        check_prefix(&postgres)?;
        let schema = postgres.startup_options.as_deref().and_then(search_path::first_schema);
        let options = postgres.sessions.clone();
        let connector = Arc::new(Connector::new(postgres));
        Ok(Self {
            sessions: Sessions::new(PostgresDriver(connector.clone()), options)?,
            connector,
            inspections: Lookups::default(),
            schema,
        })
    }

    /// Returns the number of open sessions.
    pub fn open_sessions(&self) -> usize {
        self.sessions.open_sessions()
    }

    /// Returns the key of a target.
    fn key(&self, target: &Target) -> Result<PostgresKey> {
        let Postgres { names, dotnet_rw, .. } = self.connector.postgres;
        if target.name.is_physical() {
            return physical_key(target);
        }
        for_lock(&self.with_prefix(&target.name)?, target.primitive, names, dotnet_rw).map(PostgresKey::new)
    }

    fn with_prefix(&self, name: &Name) -> Result<Name> {
        let prefix = &self.connector.postgres.prefix;
        if prefix.is_empty() || name.is_physical() {
            return Ok(name.clone());
        }
        Name::new(format!("{prefix}{}", name.as_str()))
    }

    fn lock_key(&self, target: &Target) -> Option<PostgresKey> {
        self.key(target).ok()
    }

    async fn find_holders(&self, target: &Target, kind: VisitKind) -> Result<Inspection> {
        let locks = inspect::locks(target, |target| self.key(target))?;
        let physical = self.physical_name(target)?;
        // The query costs the server about the same for any number of names.
        let found = self.sessions.look_up(kind, &self.inspections, locks, usize::MAX, |session, inspections, _| {
            Box::pin(inspect::batch::find_each(session, inspections))
        });
        Ok(inspect::inspection(target, physical, &found.await?))
    }

    /// Ends the sessions that hold `target`. If `only` is set, ends just the sessions of those holders.
    async fn end_holders(&self, target: &Target, only: Option<Vec<Holder>>) -> Result<Vec<Holder>> {
        let locks = inspect::locks(target, |target| self.key(target))?;
        let Some(lock) = inspect::find_by_primitive(locks, target.primitive) else { return Ok(Vec::new()) };
        inspect::force_release::end_holders(&self.sessions, lock, only).await
    }
}

impl fmt::Debug for PostgresBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresBackend").field("sessions", &self.sessions).finish()
    }
}

/// Listings find a client's records by their `name` column, which keeps only the start of a name, and only plain text.
fn check_prefix(postgres: &Postgres) -> Result<()> {
    const MAX_LENGTH: usize = 100;
    let prefix = &postgres.prefix;
    if !prefix.is_empty() && postgres.names == NameRule::Exact {
        return Err(Error::misconfigured("with names=exact, a name is a key, which can't have a prefix")
            .with_advice("remove one of the two options"));
    }
    if prefix.len() > MAX_LENGTH || !prefix.chars().all(|c| (' '..='~').contains(&c) && !"'\\".contains(c)) {
        return Err(Error::misconfigured("invalid prefix")
            .with_advice(format!("use up to {MAX_LENGTH} printable ASCII characters, without ' and \\")));
    }
    Ok(())
}

/// Reads the key from a physical name.
fn physical_key(target: &Target) -> Result<PostgresKey> {
    let key = PostgresKey::from_decimal(target.name.as_str()).ok_or_else(|| {
        Error::invalid_name("the physical name is not a key of an advisory lock")
            .with_advice("write the key in decimal, as in pg_advisory_lock: 143310882, or two numbers as in 4711,12")
    })?;
    match target.primitive {
        Primitive::Permit(_) if !key.is_gate() => {
            Err(Error::invalid_name("no semaphore has this key").with_advice("use the key that `pilotman name` prints"))
        }
        _ => Ok(key),
    }
}

delegate_records!(PostgresBackend);

impl Backend for PostgresBackend {
    fn kind(&self) -> &'static str {
        "postgres"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        // With transaction scope, waiters poll, so the server has no queue for them.
        let is_queued = self.connector.postgres.scope == Scope::Session;
        capabilities.writer_preference = is_queued;
        capabilities.fifo = is_queued;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens keep increasing across restarts, crashes, failovers and restores from a \
                                      backup, unless the server's clock goes back.";
        capabilities.waiting = Waiting::Queue;
        capabilities.loss = true;
        capabilities.cross_process = true;
        capabilities.mutex_is_writer = true;
        // The slowest case is a dead holder's permit, which a waiter finds by polling.
        capabilities.frees_dead_holder_within = Duration::from_millis(1100);
        capabilities.force_release_ends_session = true;
        capabilities.physical_names = true;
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
        extensions.shared_reads = Some(&self.sessions);
        extensions.neighbours = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.pipelines_attempts = self.connector.postgres.scope == Scope::Session;
        tuning.bounds_attempts = true;
        tuning.queues_single_attempts = true;
        tuning.way_out = Some("use `run`, or add scope=lease to the URL, on all clients");
        tuning
    }

    fn start(&self, environment: Environment) {
        self.connector.environment.set(environment.clone());
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.connector.postgres.check_database()?;
        let scope = self.connector.postgres.scope;
        self.connector.sole_lock.add(&self.with_prefix(&target.name)?);
        if options.token {
            self.connector.sequence.is_wanted.store(true, Ordering::Relaxed);
        }
        Ok(Arc::new(PostgresRequest::new(target, self.key(target)?, options.token, scope)))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.key(target).map(PostgresKey::decimal)
    }

    delegate_to_sessions!(PostgresRequest, beside_table);

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.sessions.visit(|session| Box::pin(async move { inspect::check(session).await })))
    }
}

impl Inspect for PostgresBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.find_holders(target, VisitKind::Lookup))
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            // A query that fails would abort the transaction, and with it the hold.
            if self.connector.postgres.scope != Scope::Session {
                return Ok(false);
            }
            let key = self.key(target)?;
            let query = self.sessions.may_be_held(
                target,
                |held| self.lock_key(held),
                move |session, _| Box::pin(inspect::is_granted(session, key)),
            );
            query.await
        })
    }

    fn shows_all_kinds(&self) -> bool {
        true
    }
}

impl List for PostgresBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(self.sessions.visit(|session| Box::pin(async move { inspect::list(session).await }))))
    }
}

impl ForceRelease for PostgresBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holders(target, only.map(<[_]>::to_vec)))
    }
}

impl Prune for PostgresBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(self.sessions.prune_records(older_than, is_dry_run)))
    }
}

impl Diagnose for PostgresBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async {
            let mut findings = self.sessions.visit(|session| Box::pin(doctor::diagnose(session))).await?;
            let clock = &self.connector.environment.get()?.clock;
            findings.extend(compare_hosts(&TableConnector(self.connector.clone()), clock).await);
            Ok(findings)
        })
    }

    fn warnings(&self, stage: Stage) -> Vec<Finding> {
        if stage != Stage::Running {
            return Vec::new();
        }
        Vec::from_iter(self.connector.postgres.database_problem())
    }
}

impl Describe for PostgresBackend {
    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}
