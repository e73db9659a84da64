//! A database at a distance of one [`ROUND_TRIP`], on a simulated clock. Each call of a session is one statement.

use std::collections::HashMap;
use std::future::{pending, ready};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pilotman_core::backend::{
    Backend, BoxFuture, Environment, Extensions, Holder, Inspect, Inspection, NewRecord, Prepared, Tuning,
};
use pilotman_core::clock::{Clock, ManualClock, Sleep, Time};
use pilotman_core::{Capabilities, Error, Fencing, LockOptions, Locks, Primitive, Result, Target, Waiting};
use pilotman_session::record_table::{OldRecord, RecordTable, Row, Selection, Upserted};
use pilotman_session::{
    Attempted, Driver, Granted, Lookups, Minted, QueueTimer, Request, Round, RoundResults, Session, SessionOptions,
    Sessions, Stop, UnlockReply, VisitKind,
};

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(20);
const BATCH_SIZE: usize = 64;

#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) clock: Arc<ManualClock>,
    /// Whether the driver has only the traits' default limits, as those of SQL Server and Oracle have.
    is_plain: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// No statement is answered before this time.
    pub(crate) stalls_until: Time,
    /// How much longer a statement takes if it draws tokens.
    pub(crate) commit_time: Duration,
    /// The number of holds of each name.
    pub(crate) holds: HashMap<String, u32>,
    /// The name of each attempt that has reached the server.
    pub(crate) attempts: Vec<String>,
    pub(crate) last_token: u64,
    pub(crate) logins: usize,
}

impl Database {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Runs a statement at once, and returns its result after the round trip.
    async fn run<T>(&self, statement: impl FnOnce(&mut State) -> T) -> T {
        let (result, answered_at) = {
            let mut state = self.state();
            let last_token = state.last_token;
            let result = statement(&mut state);
            let commit_time = if state.last_token > last_token { state.commit_time } else { Duration::ZERO };
            (result, self.clock.now().max(state.stalls_until).after(ROUND_TRIP + commit_time))
        };
        Sleep::until(self.clock.clone(), answered_at).await;
        result
    }
}

impl State {
    fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    fn attempt_each(&mut self, requests: &[(LockRequest, Vec<()>)]) -> Vec<Result<Attempted<()>>> {
        for (request, _) in requests {
            let fits =
                |(other, _): &(LockRequest, _)| other.name != request.name || other.primitive == request.primitive;
            assert!(requests.iter().all(fits), "a batch has attempts that the driver can't make together");
        }
        requests.iter().map(|(request, _)| self.attempt(request)).collect()
    }

    fn attempt(&mut self, request: &LockRequest) -> Result<Attempted<()>> {
        self.attempts.push(request.name.clone());
        let holds = self.holds.entry(request.name.clone()).or_default();
        if request.primitive.limit().is_some_and(|limit| *holds >= limit) {
            return Ok(Attempted::Contended);
        }
        *holds += 1;
        Ok(Attempted::Granted(Granted { cookie: (), token: request.needs_token.then(|| self.next_token()) }))
    }
}

#[derive(Clone)]
struct LockRequest {
    name: String,
    primitive: Primitive,
    needs_token: bool,
}

impl Request for LockRequest {
    type Key = String;

    fn key(&self) -> &String {
        &self.name
    }

    fn can_join(&self, _: &Self) -> bool {
        matches!(self.primitive, Primitive::Read | Primitive::Permit(_))
    }

    fn can_try_with(&self, other: &Self) -> bool {
        self.primitive == other.primitive
    }

    fn needs_token(&self) -> bool {
        self.needs_token
    }
}

/// Both the driver and its sessions.
#[derive(Debug, Clone)]
struct Client(Arc<Database>);

impl Driver for Client {
    type Session = Self;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async {
            self.0.run(|state| state.logins += 1).await;
            Ok(self.clone())
        })
    }

    fn can_mint_several(&self) -> bool {
        !self.0.is_plain
    }
}

impl Session for Client {
    type Request = LockRequest;
    type Cookie = ();

    async fn try_lock(&mut self, request: &LockRequest, _: &[()]) -> Result<Attempted<()>> {
        self.0.run(|state| state.attempt(request)).await
    }

    async fn try_lock_each(&mut self, requests: &[(LockRequest, Vec<()>)]) -> Vec<Result<Attempted<()>>> {
        self.0.run(|state| state.attempt_each(requests)).await
    }

    fn attempts_at_once(&self) -> usize {
        if self.0.is_plain { 1 } else { BATCH_SIZE }
    }

    /// Polls, because these tests have no other process whose order could matter.
    async fn lock(&mut self, request: &LockRequest, stop: Stop) -> Result<Option<Granted<()>>> {
        while !stop.is_requested() {
            if let Attempted::Granted(granted) = self.try_lock(request, &[]).await? {
                return Ok(Some(granted));
            }
        }
        Ok(None)
    }

    /// Fails on the name `stuck`.
    async fn unlock(&mut self, holds: &[(LockRequest, ())]) -> Result<Vec<bool>> {
        let unlock = |state: &mut State| {
            for (request, ()) in holds {
                *state.holds.get_mut(&request.name).unwrap() -= 1;
            }
        };
        self.0.run(unlock).await;
        if holds.iter().any(|(request, ())| request.name == "stuck") {
            return Err(Error::unavailable("the release has failed"));
        }
        Ok(vec![true; holds.len()])
    }

    async fn mint(&mut self, _: &LockRequest) -> Result<u64> {
        Ok(self.0.run(State::next_token).await)
    }

    fn runs_rounds(&self) -> bool {
        !self.0.is_plain
    }

    async fn run_round(&mut self, round: &Round<LockRequest, ()>, unlocked: UnlockReply) -> RoundResults<()> {
        let mut releaser = self.clone();
        let release = async { _ = unlocked.send(releaser.unlock(&round.releases).await) };
        let mint_and_try = |state: &mut State| {
            let for_holds = round.mints.iter().map(|_| Ok(state.next_token())).collect();
            let for_sharers = (0..round.sharers).map(|_| state.next_token()).collect();
            (Ok(Minted { for_holds, for_sharers }), state.attempt_each(&round.attempts))
        };
        tokio::join!(biased; release, self.0.run(mint_and_try)).1
    }

    async fn ping(&mut self) -> Result<()> {
        self.0.run(|_| Ok(())).await
    }

    fn is_usable(&self) -> bool {
        true
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }

    async fn end(self) {}
}

/// Each election has a record, whose value is its id.
fn row(id: &str) -> Row {
    Row { id: id.to_owned(), name: String::new(), numbers: [Some(1); 4], value: Some(id.to_owned()) }
}

impl RecordTable for Client {
    const PAGE_ROWS: usize = BATCH_SIZE;
    const READS_AT_ONCE: usize = BATCH_SIZE;

    fn prefix(&self) -> &'static str {
        ""
    }

    async fn select(&mut self, selection: Selection<'_>, _: bool) -> Result<Vec<Row>> {
        let Selection::Id(id) = selection else { return Err(Error::unsupported("no listings")) };
        Ok(self.0.run(|_| vec![row(id)]).await)
    }

    async fn select_each(&mut self, ids: &[String], _: bool) -> Result<Vec<Row>> {
        Ok(self.0.run(|_| ids.iter().rev().map(|id| row(id)).collect()).await)
    }

    async fn upsert(&mut self, _: &str, _: &str, _: &NewRecord, _: bool) -> Result<Upserted> {
        Err(Error::unsupported("no writes"))
    }

    async fn create_table(&mut self) -> Result<()> {
        Err(Error::unsupported("no writes"))
    }

    async fn are_free(&mut self, _: &[OldRecord]) -> Result<Vec<bool>> {
        Err(Error::unsupported("no pruning"))
    }

    async fn delete(&mut self, _: &[OldRecord]) -> Result<Vec<String>> {
        Err(Error::unsupported("no pruning"))
    }
}

/// Returns the holders of each name. The name `invalid` fails the whole statement.
async fn inspect_each(client: &Client, names: &[String]) -> Result<Vec<Inspection>> {
    let inspect = |state: &State, name: &String| {
        if name == "invalid" {
            return Err(Error::invalid_name("the server rejects this name"));
        }
        let mut inspection = Inspection::default();
        inspection.holders = vec![Holder::default(); state.holds.get(name).map_or(0, |holds| *holds as usize)];
        Ok(inspection)
    };
    client.0.run(|state| names.iter().map(|name| inspect(state, name)).collect()).await
}

#[derive(Debug)]
pub(crate) struct Distant {
    sessions: Sessions<Client>,
    inspections: Lookups<String, Inspection>,
}

impl Distant {
    #[allow(clippy::unused_self, clippy::unnecessary_wraps, reason = "`delegate_records!` calls it")]
    fn lock_key(&self, target: &Target) -> Option<String> {
        Some(target.name.to_string())
    }

    async fn find_holders(&self, target: &Target, kind: VisitKind) -> Result<Inspection> {
        let name = target.name.to_string();
        let lookup = self.sessions.look_up(kind, &self.inspections, name, BATCH_SIZE, |client, names, _| {
            Box::pin(inspect_each(client, names))
        });
        lookup.await
    }
}

pilotman_session::delegate_records!(Distant);

impl Backend for Distant {
    pilotman_session::delegate_to_sessions!(LockRequest);

    fn kind(&self) -> &'static str {
        "distant"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        (capabilities.mutex, capabilities.rw_lock, capabilities.semaphore) = (true, true, true);
        capabilities.loss = true;
        (capabilities.fencing, capabilities.waiting) = (Fencing::OnRequest, Waiting::Queue);
        capabilities
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        (tuning.bounds_attempts, tuning.queues_single_attempts) = (true, true);
        tuning
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.records = Some(self);
        extensions.shared_reads = Some(&self.sessions);
        extensions
    }

    fn start(&self, environment: Environment) {
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        let name = target.name.to_string();
        Ok(Arc::new(LockRequest { name, primitive: target.primitive, needs_token: options.token }))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.to_string())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.sessions.visit(|_| Box::pin(ready(Ok(())))))
    }
}

impl Inspect for Distant {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.find_holders(target, VisitKind::Lookup))
    }
}

/// A client with default settings, which runs on the test's runtime.
pub(crate) struct Simulation {
    pub(crate) locks: Locks,
    pub(crate) backend: Arc<Distant>,
    pub(crate) database: Arc<Database>,
}

impl Simulation {
    pub(crate) fn new(is_plain: bool) -> Self {
        let clock = ManualClock::new();
        let database = Arc::new(Database { clock: clock.clone(), is_plain, state: Mutex::default() });
        let sessions = Sessions::new(Client(database.clone()), SessionOptions::default()).unwrap();
        let backend = Arc::new(Distant { sessions, inspections: Lookups::default() });
        let builder = Locks::builder_shared(backend.clone()).clock(clock);
        Self { locks: builder.runtime(tokio::runtime::Handle::current()).build(), backend, database }
    }
}
