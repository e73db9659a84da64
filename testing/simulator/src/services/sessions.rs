//! A driver and a backend for the simulated database, on the real session pool.

mod backend;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{Backend, BackendError, BoxFuture, OPERATION_LIMIT, within};
use pilotman_core::clock::Sleep;
use pilotman_core::{Error, Name, Primitive, Result, Target};
use pilotman_session::{
    Attempted, ConnectionLimit, Driver, Granted, Minted, QueueTimer, Request, Round, RoundResults, Session,
    SessionOptions, Sessions, Stop, UnlockReply,
};

use self::backend::SessionBackend;
use super::Service;
use super::connection::{Connection, Database, KEEPALIVE_HEARTBEATS};
use super::table::{Claim, Table};
use crate::history::{Event, Fault, Guarantees};
use crate::network::{Link, MAX_RESET_DELAY};
use crate::plan::Plan;
use crate::standbys::{Shortage, is_kept};
use crate::world::{Mailbox, World, lock, ms};

const CONNECT_TIMEOUT: Duration = ms(1500);
/// The pause between two attempts of a waiting upgrade.
const UPGRADE_INTERVAL: Duration = ms(200);
/// A pool of this size runs out of sessions.
const FEW_SESSIONS: usize = 4;
/// A pool of this size has a place for each wait of a rival.
const RIVAL_SESSIONS: usize = 100;

/// The ways in which the real drivers differ.
#[derive(Debug, Clone)]
struct Settings {
    options: SessionOptions,
    shares_sessions: bool,
    watches_socket: bool,
    /// Behind a pooler, one session can't end another.
    ends_remotely: bool,
    /// The most attempts, tokens or reads in one statement.
    batch_size: usize,
}

impl Settings {
    fn runs_rounds(&self) -> bool {
        self.shares_sessions && self.batch_size > 1
    }
}

pub(super) struct SessionService {
    world: Arc<World>,
    database: Arc<Mutex<Database>>,
    settings: Settings,
    cleanup: Duration,
    overtaking: Option<Duration>,
    shortage: Option<Shortage>,
}

impl SessionService {
    pub(super) fn new(world: &Arc<World>, plan: &Plan) -> Self {
        let mut options = SessionOptions::default();
        // The waiters of a driver that shares no sessions only poll, so it promises them no turn.
        let shares_sessions = plan.standbys.is_some() || world.chance(85);
        options.heartbeat = if plan.is_quiet { ms(1000) } else { world.pick(&[ms(1000), ms(1000), ms(3000)]) };
        options.max_sessions = if shares_sessions && world.chance(25) { FEW_SESSIONS } else { options.max_sessions };
        options.max_waiting = world.pick(&[1, options.max_waiting, options.max_waiting]);
        options.idle = world.pick(&[ms(2000), options.idle]);
        if let Some(standbys) = &plan.standbys {
            options.max_waiting = standbys.max_waiting;
            options.max_sessions = standbys.max_sessions;
        }
        let settings = Settings {
            options,
            shares_sessions,
            watches_socket: world.chance(70),
            ends_remotely: world.chance(70),
            batch_size: world.pick(&[1, 4]),
        };
        world.note(None, format_args!("sessions: {settings:?}"));
        Self {
            world: world.clone(),
            database: Arc::new(Mutex::new(Database::new(world))),
            settings,
            cleanup: plan.cleanup(),
            overtaking: plan.standbys.as_ref().map(|standbys| standbys.overtaking(plan.cleanup())),
            shortage: plan.standbys.as_ref().and_then(|standbys| standbys.shortage.clone()),
        }
    }

    fn connections(&self, process: Option<usize>) -> Vec<Arc<Connection>> {
        let is_wanted = |connection: &&Arc<Connection>| process.is_none_or(|p| p == connection.link.process);
        lock(&self.database).sessions.values().filter(is_wanted).cloned().collect()
    }

    fn kill(&self, connection: &Connection) {
        self.world.fault(Some(connection.link.process), Fault::Revoked, Duration::ZERO);
        lock(&self.database).end_session(connection.id);
    }
}

impl Service for SessionService {
    fn guarantees(&self) -> Guarantees {
        let options = &self.settings.options;
        let may_run_out_of_sessions = options.max_sessions == FEW_SESSIONS;
        // In a full pool, a record waits for half a second before it shares a session.
        let cleanup = self.cleanup * 2 + if may_run_out_of_sessions { ms(1000) } else { Duration::ZERO };
        let linger = options.heartbeat * (KEEPALIVE_HEARTBEATS + 1) + cleanup;
        Guarantees {
            lease: None,
            heartbeat: options.heartbeat,
            loss_notice: options.heartbeat * 2,
            linger,
            cleanup,
            recovery: linger + cleanup,
            reaction: ms(2),
            // A statement may take a heartbeat, and a tenth more.
            repair: OPERATION_LIMIT.max(options.heartbeat) * 9 / 8,
            overtaking: self.overtaking,
            // A call may also need a token or a check, which count against the same batches.
            requests_at_once: self.settings.batch_size.div_ceil(2) as u32,
            is_overloaded: false,
        }
    }

    fn backend(&self, link: Arc<Link>) -> Arc<dyn Backend> {
        link.record_round_trip(Duration::ZERO);
        let mut settings = self.settings.clone();
        if link.is_rival() {
            settings.options.max_waiting = RIVAL_SESSIONS;
            settings.options.max_sessions = RIVAL_SESSIONS;
        }
        let options = settings.options.clone();
        let shortage = self.shortage.clone().filter(|_| !link.is_rival());
        let driver =
            SimulatedDriver { database: self.database.clone(), link, open: Arc::default(), settings, shortage };
        let sessions = Sessions::new(driver, options).expect("the options are valid");
        Arc::new(SessionBackend::new(sessions))
    }

    fn holders(&self) -> Vec<(String, usize)> {
        lock(&self.database).table.holders(self.world.now())
    }

    fn has_no_session_to_spare(&self, process: usize) -> bool {
        let database = lock(&self.database);
        let kept = database.table.holds_of(process).filter(|hold| is_kept(hold.target.name.as_str()));
        let sessions: BTreeSet<_> = kept.map(|hold| hold.id >> 64).collect();
        sessions.len() >= self.settings.options.max_sessions
    }

    fn revoke(&self, process: usize) {
        for connection in self.connections(Some(process)) {
            match self.world.below(4) {
                0 => self.kill(&connection),
                1 => connection.fall_silent(),
                2 => connection.reset(self.world.up_to(MAX_RESET_DELAY)),
                _ => {}
            }
        }
    }

    fn restart(&self) {
        // No waiter may get a lock from a server that is going down.
        lock(&self.database).table.remove(|_| true, Duration::MAX);
        self.connections(None).iter().for_each(|connection| self.kill(connection));
    }

    fn disconnect(&self, process: usize, is_silent: bool) {
        for connection in self.connections(Some(process)) {
            if is_silent { connection.fall_silent() } else { hang_up(&connection) }
        }
    }
}

impl Drop for SessionService {
    fn drop(&mut self) {
        // Connections and the database refer to each other.
        let database = std::mem::replace(&mut *lock(&self.database), Database::new(&self.world));
        drop(database);
    }
}

fn hang_up(connection: &Arc<Connection>) {
    let id = connection.id;
    connection.send_to_server(move |database| database.end_session(id));
}

struct SimulatedDriver {
    database: Arc<Mutex<Database>>,
    link: Arc<Link>,
    /// The number of sessions that this process has.
    open: Arc<AtomicUsize>,
    settings: Settings,
    shortage: Option<Shortage>,
}

impl SimulatedDriver {
    fn is_server_full(&self) -> bool {
        let Some(shortage) = &self.shortage else { return false };
        let used = lock(&self.database).sessions.values().filter(|connection| !connection.link.is_rival()).count();
        shortage.time.contains(&self.link.world.now()) && used >= shortage.connections
    }

    /// Fails, after a round trip, if the server has no connection to spare.
    async fn check_room(&self) -> Result<()> {
        if !self.is_server_full() {
            return Ok(());
        }
        Sleep::new(self.link.clock.clone(), self.link.latency * 2).await;
        let has_session = self.open.load(Relaxed) > 0;
        self.link.world.record(Some(self.link.process), Event::LoginRefused { has_session });
        let cause = ConnectionLimit("too many connections".to_owned());
        Err(Error::rejected("the server refused the login").with_source(cause))
    }
}

impl fmt::Debug for SimulatedDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl Driver for SimulatedDriver {
    type Session = SimulatedSession;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<SimulatedSession>> {
        Box::pin(async {
            self.link.check_accepted().await?;
            self.check_room().await?;
            let connection = Connection::open(&self.database, &self.link, self.settings.options.heartbeat);
            let session = SimulatedSession {
                connection,
                settings: self.settings.clone(),
                open: self.open.clone(),
                is_hung: false,
            };
            if self.open.fetch_add(1, Relaxed) + 1 == self.settings.options.max_sessions {
                self.link.world.record(Some(self.link.process), Event::PoolFull(true));
            }
            match within(&self.link.clock, CONNECT_TIMEOUT, session.connection.query("login", |_| ())).await {
                Some(Ok(())) => Ok(session),
                _ => Err(Error::unsent("can't connect to the database")),
            }
        })
    }

    fn shares_sessions(&self) -> bool {
        self.settings.shares_sessions
    }

    fn can_mint_several(&self) -> bool {
        self.settings.runs_rounds()
    }
}

#[derive(Debug, Clone)]
struct LockRequest {
    target: Target,
    needs_token: bool,
}

impl Request for LockRequest {
    type Key = Name;

    fn key(&self) -> &Name {
        &self.target.name
    }

    fn can_join(&self, other: &Self) -> bool {
        self.target == other.target && matches!(self.target.primitive, Primitive::Read | Primitive::Permit(_))
    }

    fn can_try_with(&self, _: &Self) -> bool {
        true
    }

    fn is_alone(&self) -> bool {
        self.target.primitive == Primitive::UpgradeableRead
    }

    fn needs_token(&self) -> bool {
        self.needs_token
    }
}

struct SimulatedSession {
    connection: Arc<Connection>,
    settings: Settings,
    open: Arc<AtomicUsize>,
    is_hung: bool,
}

impl SimulatedSession {
    fn new_claim(&self, request: &LockRequest) -> Claim {
        let link = &self.connection.link;
        let id = u128::from(self.connection.id) << 64 | u128::from(link.world.new_id());
        Claim { id, process: link.process, target: request.target.clone(), expires: Duration::MAX, on_grant: None }
    }

    /// Returns the statement that makes these attempts.
    fn attempts(
        &self,
        requests: &[(LockRequest, Vec<u128>)],
    ) -> impl FnOnce(&mut Table) -> Vec<Attempted<u128>> + use<> {
        let claims: Vec<_> =
            requests.iter().map(|(request, _)| (self.new_claim(request), request.needs_token)).collect();
        move |table| {
            let try_one = |(claim, needs_token): (Claim, bool)| {
                let cookie = claim.id;
                if !table.acquire(claim, Duration::MAX) {
                    return Attempted::Contended;
                }
                Attempted::Granted(Granted { cookie, token: needs_token.then(|| table.next_token()) })
            };
            claims.into_iter().map(try_one).collect()
        }
    }
}

/// Returns the statement that releases these holds.
fn releases(holds: &[(LockRequest, u128)]) -> impl FnOnce(&mut Table) -> Vec<bool> + use<> {
    let ids: Vec<_> = holds.iter().map(|(_, id)| *id).collect();
    move |table| ids.iter().map(|id| !table.remove(|claim| claim.id == *id, Duration::MAX).is_empty()).collect()
}

/// Returns one result for each of `count` requests of a statement.
fn for_each<T>(count: usize, answers: Result<Vec<T>>) -> Vec<Result<T>> {
    match answers {
        Ok(answers) => answers.into_iter().map(Ok).collect(),
        Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
    }
}

impl Session for SimulatedSession {
    type Request = LockRequest;
    /// The id of the claim.
    type Cookie = u128;

    async fn try_lock(&mut self, request: &LockRequest, _: &[u128]) -> Result<Attempted<u128>> {
        let claim = self.new_claim(request);
        let granted = Granted { cookie: claim.id, token: None };
        if self.connection.query(("try", &request.target), |table| table.acquire(claim, Duration::MAX)).await? {
            self.complete_wait(request, granted).await.map(Attempted::Granted)
        } else {
            Ok(Attempted::Contended)
        }
    }

    async fn try_lock_each(&mut self, requests: &[(LockRequest, Vec<u128>)]) -> Vec<Result<Attempted<u128>>> {
        let try_each = self.attempts(requests);
        let targets: Vec<_> = requests.iter().map(|(request, _)| &request.target).collect();
        for_each(requests.len(), self.connection.query(("try", targets), try_each).await)
    }

    fn attempts_at_once(&self) -> usize {
        self.settings.batch_size
    }

    async fn lock(&mut self, request: &LockRequest, mut stop: Stop) -> Result<Option<Granted<u128>>> {
        let (connection, reply, claim) = (&self.connection, Mailbox::new(), self.new_claim(request));
        if connection.link.rejects_waits() {
            connection.query(("wait", &request.target), |_| "rejected").await?;
            return Err(connection.link.rejection());
        }
        connection.begin(("wait", &request.target));
        let answer = |is_granted: bool| {
            let (connection, reply) = (connection.clone(), reply.clone());
            move || connection.answer(reply, is_granted)
        };
        let (id, grant_now, grant_later, cancel) = (claim.id, answer(true), answer(true), answer(false));
        connection.send_to_server(move |database| {
            let claim = Claim { on_grant: Some(Box::new(move |_| grant_later())), ..claim };
            if database.table.acquire(claim, Duration::MAX) {
                grant_now();
            }
        });
        let granted = Granted { cookie: id, token: None };
        tokio::select! {
            biased;
            is_granted = connection.receive(&reply) => return Ok(is_granted?.then_some(granted)),
            () = stop.requested() => {}
        }

        connection.begin("cancel");
        connection.send_to_server(move |database| {
            if !database.table.remove(|claim| claim.id == id && !claim.is_hold(), Duration::MAX).is_empty() {
                cancel();
            }
        });
        let is_granted = connection.receive(&reply).await?;
        if is_granted {
            connection.link.note(format_args!("the wait of session {} was granted despite its cancel", connection.id));
        }
        Ok(is_granted.then_some(granted))
    }

    async fn complete_wait(&mut self, request: &LockRequest, granted: Granted<u128>) -> Result<Granted<u128>> {
        let token = if request.needs_token { Some(self.mint(request).await?) } else { None };
        Ok(Granted { token, ..granted })
    }

    async fn unlock(&mut self, holds: &[(LockRequest, u128)]) -> Result<Vec<bool>> {
        let names: Vec<_> = holds.iter().map(|(request, _)| request.key()).collect();
        self.connection.query(("unlock", names), releases(holds)).await
    }

    async fn upgrade(&mut self, request: &LockRequest, cookie: &u128, stop: Option<Stop>) -> Result<bool> {
        loop {
            let (id, target) = (*cookie, request.target.clone());
            let upgrade = move |table: &mut Table| {
                let is_alone = table.holds(&target).count() == 1;
                table.hold(id).filter(|_| is_alone).map(|hold| hold.target.primitive = Primitive::Write).is_some()
            };
            let round = self.connection.query("upgrade", upgrade);
            let Some(answer) = within(&self.connection.link.clock, self.settings.options.heartbeat, round).await else {
                self.is_hung = true;
                return Err(Error::unavailable("the server didn't answer an upgrade in time"));
            };
            let is_upgraded = answer?;
            let Some(mut stop) = stop.clone().filter(|_| !is_upgraded) else { return Ok(is_upgraded) };
            if within(&self.connection.link.clock, UPGRADE_INTERVAL, stop.requested()).await.is_some() {
                return Ok(false);
            }
        }
    }

    async fn mint(&mut self, _: &LockRequest) -> Result<u64> {
        self.connection.query("mint", Table::next_token).await
    }

    fn runs_rounds(&self) -> bool {
        self.settings.runs_rounds()
    }

    /// Pipelines two statements, so that a connection can break between their answers.
    async fn run_round(&mut self, round: &Round<LockRequest, u128>, unlocked: UnlockReply) -> RoundResults<u128> {
        let names: Vec<_> = round.releases.iter().map(|(request, _)| request.key()).collect();
        let release =
            async { _ = unlocked.send(self.connection.query(("unlock", names), releases(&round.releases)).await) };

        let (holds, sharers, try_each) = (round.mints.len(), round.sharers, self.attempts(&round.attempts));
        let mint_and_try =
            move |table: &mut Table| (table.next_tokens(holds), table.next_tokens(sharers), try_each(table));
        let targets: Vec<_> = round.attempts.iter().map(|(request, _)| &request.target).collect();
        let others = self.connection.query(("mint and try", targets), mint_and_try);

        let ((), answer) = tokio::join!(biased; release, others);
        match answer {
            Ok((for_holds, for_sharers, answers)) => {
                let minted = Minted { for_holds: for_holds.into_iter().map(Ok).collect(), for_sharers };
                (Ok(minted), answers.into_iter().map(Ok).collect())
            }
            Err(error) => (Err(error.clone()), for_each(round.attempts.len(), Err(error))),
        }
    }

    async fn ping(&mut self) -> Result<()> {
        self.connection.query("ping", |_| ()).await
    }

    fn is_usable(&self) -> bool {
        !self.is_hung && !self.connection.is_closed()
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        let closed = if self.settings.watches_socket { self.connection.closed.clone() } else { Mailbox::new() };
        Box::pin(async move { closed.take().await })
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        let terminated = self.terminate();
        Box::pin(async { _ = terminated.await })
    }

    fn terminate(&self) -> BoxFuture<'static, bool> {
        let (connection, ends_remotely) = (self.connection.clone(), self.settings.ends_remotely);
        Box::pin(async move {
            // This takes another connection.
            let Some(delay) = ends_remotely.then(|| connection.link.transit()).flatten() else {
                connection.record_half_open();
                return false;
            };
            let latency = connection.link.latency;
            connection.end_at_server(delay + latency * 2);
            Sleep::new(connection.link.clock.clone(), delay + delay / 50 + latency * 3).await;
            true
        })
    }

    async fn end(self) {}
}

impl Drop for SimulatedSession {
    fn drop(&mut self) {
        hang_up(&self.connection);
        if self.open.fetch_sub(1, Relaxed) == self.settings.options.max_sessions {
            let link = &self.connection.link;
            link.world.record(Some(link.process), Event::PoolFull(false));
        }
    }
}
