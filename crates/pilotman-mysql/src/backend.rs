//! Implements the `Backend` trait for MySQL and MariaDB.

mod neighbours;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, Holder, Inspect,
    Inspection, Leftover, List, ListFilter, Page, Prepared, Prune, Stage, Support, Tuning,
};
use pilotman_core::{Capabilities, Error, Fencing, LockOptions, NameRule, Primitive, Result, Target, Waiting};
use pilotman_session::{Lookups, Sessions, VisitKind, delegate_records, delegate_to_sessions};

use crate::connect::Connector;
use crate::inspect::LockState;
use crate::locking::MySqlDriver;
use crate::names::LockName;
use crate::options::MySql;
use crate::request::MySqlRequest;
use crate::{doctor, inspect, list, prune, records};

/// The most locks that one query inspects. Each adds up to three columns, which the server sums over all its locks.
const MAX_NAMES: usize = 128;

/// The MySQL and MariaDB backend, based on `GET_LOCK`. See the [crate documentation](crate).
///
/// # Rare cases
///
/// - Anonymous and proxy users can't see their own sessions, so their waits lose their place at each heartbeat.
/// - With a strict `sql_mode`, a server whose `maximum-wait-timeout` is below 25 days refuses the sessions.
pub struct MySqlBackend {
    sessions: Sessions<MySqlDriver>,
    connector: Arc<Connector>,
    inspections: Lookups<LockName, LockState>,
    /// The questions whether anybody holds the mutex of an election.
    leader_checks: Lookups<LockName, bool>,
}

impl MySqlBackend {
    /// Creates a backend for this server. It doesn't connect yet.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if a session limit, the heartbeat or the connect timeout is zero, or the prefix contains a NUL.
    /// Also for [`Scope::Lease`](crate::Scope::Lease), which needs [`MySql::into_backend`].
    pub fn new(mysql: MySql) -> Result<Self> {
        mysql.refuse_table()?;
        if mysql.prefix.contains('\0') {
            return Err(Error::misconfigured("the prefix contains a NUL, where the server would cut the name"));
        }
        if mysql.connect_timeout.is_zero() {
            return Err(Error::misconfigured("the connect timeout must be greater than zero"));
        }
        let options = mysql.sessions.clone();
        let connector = Arc::new(Connector::new(mysql));
        let sessions = Sessions::new(MySqlDriver(connector.clone()), options)?;
        Ok(Self { sessions, connector, inspections: Lookups::default(), leader_checks: Lookups::default() })
    }

    /// Returns the number of open sessions.
    pub fn open_sessions(&self) -> usize {
        self.sessions.open_sessions()
    }

    fn name(&self, target: &Target) -> Result<LockName> {
        if let Some(error) = self.unsupported(target.primitive) {
            return Err(error);
        }
        let MySql { names, prefix, .. } = &self.connector.mysql;
        if target.name.is_physical() {
            return LockName::new(target.name.as_str(), NameRule::Exact);
        }
        if prefix.is_empty() {
            LockName::new(target.name.as_str(), *names)
        } else {
            LockName::new(&format!("{prefix}{}", target.name.as_str()), *names)
        }
    }

    fn lock_key(&self, target: &Target) -> Option<LockName> {
        self.name(target).ok()
    }

    async fn inspect_in_full(&self, target: &Target, kind: VisitKind) -> Result<Inspection> {
        let name = self.name(target)?;
        let physical = name.as_str().to_owned();
        let found = self.sessions.look_up(kind, &self.inspections, name, MAX_NAMES, |session, names, is_checked| {
            Box::pin(inspect::find_with_tokens(session, names, is_checked))
        });
        Ok(inspect::inspection(target, physical, found.await?))
    }

    /// A job reports who holds its lock. An election only asks whether anybody does, which saves five round trips.
    async fn find_holders(&self, target: &Target, kind: VisitKind) -> Result<Inspection> {
        if kind == VisitKind::Ordinary {
            return self.inspect_in_full(target, kind).await;
        }
        let name = self.name(target)?;
        let is_held =
            self.sessions.look_up(kind, &self.leader_checks, name, MAX_NAMES, |session, names, is_checked| {
                Box::pin(records::are_held(session, names, is_checked))
            });
        let mut inspection = Inspection::default();
        inspection.holders.extend(is_held.await?.then(Holder::default));
        Ok(inspection)
    }

    async fn end_holders(&self, target: &Target, only_holders: Option<Vec<Holder>>) -> Result<Vec<Holder>> {
        let name = self.name(target)?;
        let lock = name.clone();
        let killed = self
            .sessions
            .visit(move |session| Box::pin(async move { inspect::end_holder(session, &lock, only_holders).await }));
        let Some(killed) = killed.await? else { return Ok(Vec::new()) };
        if let Some(id) = killed.ending_id {
            let advice = "the server frees the lock when the session has rolled back or committed; check whether it \
                          waits for a semi-synchronous replica";
            let ended = self.sessions.until_holds_end(advice, move |session| {
                Box::pin(async move {
                    Ok((inspect::holder_id(session, &name).await? == Some(id)).then(|| format!("connection {id}")))
                })
            });
            ended.await?;
        }
        Ok(vec![killed.holder])
    }
}

impl fmt::Debug for MySqlBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySqlBackend").field("sessions", &self.sessions).finish()
    }
}

delegate_records!(MySqlBackend);

impl Backend for MySqlBackend {
    fn kind(&self) -> &'static str {
        "mysql"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.fifo = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens keep increasing across restarts, crashes, failovers and restores from a \
                                      backup, unless the server's clock goes back. The same applies if the token \
                                      table is dropped.";
        capabilities.waiting = Waiting::Queue;
        capabilities.loss = true;
        capabilities.cross_process = true;
        // The server normally notices a disconnect at once, but while a session waits for a lock, the server checks its
        // connection only once a second.
        capabilities.frees_dead_holder_within = Duration::from_millis(1100);
        capabilities.force_release_ends_session = true;
        capabilities.physical_names = true;
        capabilities.may_ignore_case = true;
        capabilities.unverified = Some(
            "TiDB, Vitess, Aurora, ProxySQL and MaxScale are untested. Tested only with MariaDB 10.11, MySQL 5.7 and \
             MySQL 9.",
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
        extensions.shared_reads = Some(&self.sessions);
        extensions.neighbours = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.pipelines_attempts = !self.connector.mysql.trusts_proxy;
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
        Ok(Arc::new(MySqlRequest { name: self.name(target)?, token: options.token }))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.name(target).map(|name| name.as_str().to_owned())
    }

    delegate_to_sessions!(MySqlRequest, beside_table);

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.sessions.visit(|session| {
            Box::pin(async move {
                inspect::check(session).await?;
                session.refuse_cluster().await
            })
        }))
    }
}

impl Inspect for MySqlBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.inspect_in_full(target, VisitKind::Lookup))
    }
}

impl List for MySqlBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(self.sessions.visit(|session| Box::pin(list::list(session)))))
    }

    /// By default, MariaDB and MySQL 5.7 don't record their locks.
    fn support(&self) -> Support {
        Support::DependsOnServer
    }
}

impl ForceRelease for MySqlBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holders(target, only.map(<[_]>::to_vec)))
    }
}

impl Prune for MySqlBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(async move {
            let mut leftovers = self.sessions.prune_records(older_than, is_dry_run).await?;
            leftovers.extend(prune::prune_tokens(&self.sessions, older_than, is_dry_run).await?);
            Ok(leftovers)
        }))
    }
}

impl Diagnose for MySqlBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        let max_sessions = self.connector.mysql.sessions.max_sessions;
        Box::pin(async move {
            let mut findings =
                self.sessions.visit(move |session| Box::pin(doctor::diagnose(session, max_sessions))).await?;
            findings.extend(doctor::hosts_finding(&self.connector).await?);
            Ok(findings)
        })
    }

    fn warnings(&self, stage: Stage) -> Vec<Finding> {
        if stage != Stage::Exiting {
            return Vec::new();
        }
        Vec::from_iter(self.connector.hold_counts.warning())
    }
}

impl Describe for MySqlBackend {
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        inspect::unsupported_reason(primitive).map(|why| {
            Error::unsupported(format!("MySQL and MariaDB don't support {primitive} locks: {why}"))
                .with_advice("use a mutex, or add scope=lease to the URL, on all clients")
        })
    }

    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}
