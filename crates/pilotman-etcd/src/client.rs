//! Sends requests to the cluster, and moves to another member when one fails.
//!
//! Any request may be sent several times, and a copy may arrive late. So each must be safe to repeat.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{FutureExt, Shared, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use pilotman_connect::{Host, connect_any, connect_timed_out, first_success};
use pilotman_core::backend::{BackendError, BoxFuture, Budget, Effect, Environment, within};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::unstable::retry::repeat;
use pilotman_core::{Error, Result};
use tonic::{Code, Status};

use crate::backend::FAILOVER;
use crate::connection::Connection;
use crate::login::SharedToken;
use crate::messages::{CreateWatch, Found, KeyValue, Keys, Range, Request, RevokeLease, WatchRequest};
use crate::stream::Listener;
use crate::{Etcd, failure, locked};

const PAGE_SIZE: i64 = 1000;
/// How long a new connection may spend on old leases before its first request.
const CLEANUP_LIMIT: Duration = Duration::from_millis(500);
/// A load balancer may choose a failed member. So each address gets several pings, within the engine's second.
const PINGS: usize = 4;
const PING_HEAD_START: Duration = Duration::from_millis(200);

type Connecting = Shared<BoxFuture<'static, Result<Arc<Connection>>>>;

pub(crate) struct Cluster {
    pub(crate) options: Etcd,
    pub(crate) environment: OnceLock<Environment>,
    state: Mutex<State>,
    token: Arc<SharedToken>,
    detour: tokio::sync::Mutex<Weak<Connection>>,
    /// The leases that could not be revoked. After an outage, etcd gives each its full time again, and its key would
    /// block the lock long after the engine has given up.
    pub(crate) unrevoked: Arc<Mutex<BTreeSet<i64>>>,
}

struct State {
    /// The members, in the order in which to try them.
    hosts: Vec<Host>,
    current: Option<Connecting>,
    /// When the last working connection was given up.
    connecting_since: Time,
}

impl Cluster {
    pub(crate) fn new(options: Etcd) -> Self {
        let state = Mutex::new(State { hosts: options.hosts.clone(), current: None, connecting_since: Time::ZERO });
        Self {
            options,
            environment: OnceLock::new(),
            state,
            token: Arc::default(),
            detour: tokio::sync::Mutex::default(),
            unrevoked: Arc::default(),
        }
    }

    pub(crate) fn environment(&self) -> &Environment {
        self.environment.get().expect("the engine starts a backend before it uses it")
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(locked(&self.state).current.as_ref().and_then(Shared::peek), Some(Ok(open)) if !open.is_retired())
    }

    fn last_opened(&self) -> Option<Arc<Connection>> {
        locked(&self.state).current.as_ref()?.peek()?.as_ref().ok().cloned()
    }

    /// Returns the time that an answer takes at least, or zero without a connection.
    pub(crate) fn round_trip(&self) -> Duration {
        self.last_opened().map_or(Duration::ZERO, |open| open.round_trip())
    }

    /// Returns an unchecked connection to another member than the current one, if there is one. It is shared, and
    /// closes with its last user.
    pub(crate) async fn detour(&self) -> Option<Arc<Connection>> {
        let current = self.last_opened()?;
        // The members before the current one have failed to connect, so they come last.
        let mut others = locked(&self.state).hosts.clone();
        let position = others.iter().position(|host| *host == current.host)?;
        others.rotate_left(position);
        others.retain(|host| *host != current.host);

        let mut shared = self.detour.lock().await;
        if let Some(open) = shared.upgrade() {
            return Some(open);
        }
        let options = self.options.clone();
        let environment = self.environment().clone();
        let token = self.token.get();
        let open = move |host, address| {
            let options = options.clone();
            let environment = environment.clone();
            let token = token.clone();
            async move { Connection::unchecked(&options, &environment, token, host, address).await }
        };
        match connect_any(&self.environment().clock, &others, self.options.connect_timeout, open).await {
            Ok(connection) => {
                let connection = Arc::new(connection);
                *shared = Arc::downgrade(&connection);
                Some(connection)
            }
            Err(error) => {
                logs::debug!(%error, "no other member of etcd can be reached");
                None
            }
        }
    }

    /// Returns the current connection, or opens one. All callers share one attempt.
    pub(crate) fn connection(&self) -> Connecting {
        let State { hosts, current, connecting_since } = &mut *locked(&self.state);
        if let Some(connecting) = current {
            match connecting.peek() {
                Some(Ok(old)) if old.is_retired() => {
                    // The members before this one had failed to connect, so they go to the back too.
                    let position = hosts.iter().position(|host| *host == old.host).unwrap_or(0);
                    hosts.rotate_left(position + usize::from(!old.is_blameless()));
                    *connecting_since = self.environment().clock.now();
                }
                // The token may be the cause: a cluster that was restored doesn't answer one from its future. But
                // an election must not make all clients log in together, late in their leases.
                Some(Err(_)) if self.environment().clock.now().since(*connecting_since) >= FAILOVER => {
                    self.token.forget()
                }
                Some(Err(_)) => {}
                Some(Ok(_)) | None => return connecting.clone(),
            }
        }
        let opening = self.connect_to(hosts.clone(), self.token.clone());
        let unrevoked = self.unrevoked.clone();
        let clock = self.environment().clock.clone();
        let connect = async move {
            let connection = opening.await?;
            within(&clock, CLEANUP_LIMIT, revoke_all(&connection, &unrevoked)).await;
            Ok(connection)
        };
        let connecting = current.insert((Box::pin(connect) as BoxFuture<'static, _>).shared());
        // The attempt goes on if its callers leave.
        tokio::spawn(connecting.clone().map(drop));
        connecting.clone()
    }

    /// Opens a new connection to the first of `hosts` that works.
    pub(crate) fn connect_to(
        &self,
        hosts: Vec<Host>,
        token: Arc<SharedToken>,
    ) -> BoxFuture<'static, Result<Arc<Connection>>> {
        let options = self.options.clone();
        let environment = self.environment().clone();
        let clock = environment.clock.clone();
        let timeout = options.connect_timeout;
        let open = move |host: Host, address| {
            let options = options.clone();
            let environment = environment.clone();
            let token = token.clone();
            // The member may be waiting for an election to end, and a load balancer may choose another one next time.
            async move {
                let open = || Connection::open(&options, &environment, &token, &host, address);
                repeat(&environment, open).await
            }
        };
        let explain = move |error: Error| {
            if error.advice() == connect_timed_out(&"", timeout.limit()).advice() {
                failure::explain_silence(error, "connect-timeout")
            } else {
                error
            }
        };
        Box::pin(async move { connect_any(&clock, &hosts, timeout, open).await.map(Arc::new).map_err(explain) })
    }

    /// Asks all members side by side, on new connections, and returns whether one answers.
    pub(crate) async fn any_member_answers(&self) -> bool {
        let mut pings: FuturesUnordered<_> = self.options.hosts.iter().map(|host| self.ping(host)).collect();
        while let Some(answer) = pings.next().await {
            match answer {
                Ok(()) => return true,
                Err(error) => logs::debug!(%error, "a member of etcd doesn't answer"),
            }
        }
        false
    }

    async fn ping(&self, host: &Host) -> Result<()> {
        let options = self.options.clone();
        let environment = self.environment().clone();
        let ping_address = move |host: Host, address| {
            let options = options.clone();
            let environment = environment.clone();
            async move {
                let ping = |_| Connection::ping(options.clone(), environment.clone(), host.clone(), address);
                first_success(&environment.clock, 0..PINGS, PING_HEAD_START, ping).await.expect("there are pings")
            }
        };
        let hosts = std::slice::from_ref(host);
        connect_any(&self.environment().clock, hosts, self.options.connect_timeout, ping_address).await
    }

    pub(crate) fn disconnect(&self) {
        locked(&self.state).current = None;
    }

    /// Returns a client for requests that belong to no lock.
    pub(crate) fn client(&self) -> Client<'_> {
        Client { cluster: self, timeout: self.environment().operation_timeout }
    }
}

/// Keeps the leases that still can't be revoked for the next connection.
async fn revoke_all(connection: &Connection, leases: &Mutex<BTreeSet<i64>>) {
    let revoke = async |id| {
        if connection.call(RevokeLease { id }).await.err().is_none_or(|status| status.code() == Code::NotFound) {
            locked(leases).remove(&id);
        }
    };
    let ids = locked(leases).clone();
    join_all(ids.into_iter().map(revoke)).await;
}

/// Sends requests within the engine's time limits.
#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(crate) cluster: &'a Cluster,
    /// A member that is silent for a third of this time is left for another.
    pub(crate) timeout: Duration,
}

impl Client<'_> {
    /// Calls `send` until it succeeds, it fails for good, or the timeout ends.
    pub(crate) async fn request<T: Send, F>(self, send: impl Fn(Arc<Connection>) -> F + Send + Sync) -> Result<T>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let tries = Box::pin(repeat(self.cluster.environment(), || self.until_answered(&send)));
        let mut is_silent = true;
        let answer = Budget::current().request(tries.inspect(|_| is_silent = false)).await;
        answer.map_err(|error| if is_silent { failure::explain_silence(error, "operation-timeout") } else { error })
    }

    /// Calls `send` again whenever its connection stalls or the leader changes. The member may just be slow, so the
    /// first answer counts.
    async fn until_answered<T: Send, F>(self, send: &(impl Fn(Arc<Connection>) -> F + Sync)) -> Result<T>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let mut earlier = FuturesUnordered::new();
        let mut is_repeat = false;
        loop {
            let next = async {
                let connection = self.cluster.connection().await?;
                let mut answer = Box::pin(send(connection.clone()));
                tokio::select! {
                    biased;
                    answer = &mut answer => answer.map(Ok).map_err(|status| connection.failed(&status)),
                    () = connection.stalled(self.timeout / 3) => Ok(Err(answer)),
                    // Writes that the member had passed to the old leader are lost, and get no answer for seconds.
                    () = connection.leader_changed() => Ok(Err(answer)),
                }
            };
            tokio::select! {
                biased;
                Some(Ok(answer)) = earlier.next() => return Ok(answer),
                next = next => match next {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(unanswered)) => earlier.push(unanswered),
                    Err(error) if is_repeat => return Err(error.with_effect(Effect::Unknown)),
                    Err(error) => return Err(error),
                },
            }
            is_repeat = true;
        }
    }

    pub(crate) async fn call<Q: Request>(self, request: Q) -> Result<Q::Response> {
        let request = &request;
        self.request(|connection| async move { connection.call(request.clone()).await }).await
    }

    /// Like [`Self::call`], for a request that needs a lease. Returns `None` if that has ended.
    pub(crate) async fn call_with_lease<Q: Request>(self, request: Q) -> Result<Option<Q::Response>> {
        let request = &request;
        let send = |connection: Arc<Connection>| async move {
            match connection.call(request.clone()).await {
                Err(status) if status.code() == Code::NotFound => Ok(None),
                answer => answer.map(Some),
            }
        };
        self.request(send).await
    }

    pub(crate) async fn read(self, keys: Keys) -> Result<Found> {
        self.range(Range::of(keys)).await
    }

    pub(crate) async fn range(self, range: Range) -> Result<Found> {
        self.call(range).await.map_err(|error| error.with_effect(Effect::None))
    }

    /// Reads all keys under `prefix` as of one revision, and returns what `select` makes of them.
    pub(crate) async fn scan<T: Send>(
        self,
        prefix: &str,
        select: impl Fn(KeyValue) -> Option<T> + Send,
    ) -> Result<Vec<T>> {
        let mut range = Range { limit: PAGE_SIZE, ..Range::of(Keys::under(prefix)) };
        let mut selected = Vec::new();
        loop {
            let page = self.range(range.clone()).await?;
            if range.revision == 0 {
                range.revision = page.header.unwrap_or_default().revision;
            }
            let next = page.keys.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            selected.extend(page.keys.into_iter().filter_map(&select));
            let Some(next) = next else { return Ok(selected) };
            range.key = next;
        }
    }

    /// Watches `keys` from now on, so read them afterwards. A watch from an earlier revision could start with a
    /// compaction error, and etcd would serve it only every 100 ms until it has caught up.
    pub(crate) async fn watch(self, keys: &Keys, filters: &[i32]) -> Result<Watch> {
        let create = |id| {
            let create =
                CreateWatch { key: keys.key.clone(), range_end: keys.end.clone(), filters: filters.into(), id };
            WatchRequest { create: Some(create), cancel: None }
        };
        let send = |connection: Arc<Connection>| async move {
            Ok(Watch { listener: connection.watch(create).await?, connection })
        };
        self.request(send).await.map_err(|error| error.with_effect(Effect::None))
    }
}

pub(crate) struct Watch {
    listener: Listener<WatchRequest>,
    connection: Arc<Connection>,
}

impl Watch {
    /// Returns the next keys that have changed, or `None` if the watch has ended and may have missed changes. This is
    /// cancel safe.
    pub(crate) async fn changes(&mut self) -> Option<Vec<Vec<u8>>> {
        let response = tokio::select! {
            biased;
            response = self.listener.next() => response.ok().filter(|response| !response.canceled)?,
            () = self.connection.retired() => return None,
        };
        Some(response.events.into_iter().filter_map(|event| Some(event.key?.key)).collect())
    }
}
