//! The network between the processes and the server. It loses, delays and repeats messages, and records each fault.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::BackendError;
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::{Error, Result};

use crate::history::{Event, Fault};
use crate::plan::Plan;
use crate::world::{Mailbox, Timer, World, lock, ms};

/// The longest extra delay of a late or repeated message.
const MAX_DELAY: Duration = ms(2000);
/// The longest time from a reset at the client until the server's end closes.
pub(crate) const MAX_RESET_DELAY: Duration = ms(1000);
const REJECTION: &str = "the server has no room for waiters";

/// A time in which one process, or all, can't reach the server.
#[derive(Debug)]
struct Outage {
    process: Option<usize>,
    until: Duration,
    /// Whether new requests fail at once. Otherwise they get no answer.
    refuses: bool,
}

#[derive(Debug)]
pub(crate) struct Network {
    world: Arc<World>,
    plan: Arc<Plan>,
    outages: Mutex<Vec<Outage>>,
}

impl Network {
    pub(crate) fn new(world: &Arc<World>, plan: &Arc<Plan>) -> Arc<Self> {
        Arc::new(Self { world: world.clone(), plan: plan.clone(), outages: Mutex::default() })
    }

    pub(crate) fn cut(&self, process: Option<usize>, length: Duration, refuses: bool) {
        self.world.fault(process, Fault::Unreachable, length);
        lock(&self.outages).push(Outage { process, until: self.world.now() + length, refuses });
    }

    pub(crate) fn link(self: &Arc<Self>, process: usize, clock: Arc<dyn Clock>) -> Arc<Link> {
        let latencies = [self.plan.latency, Duration::from_micros(400)];
        let latency = match &self.plan.crowd {
            Some(crowd) => crowd.round_trip(process) / 2,
            None if self.plan.is_quiet => latencies[process % 2],
            None if self.plan.is_rival(process) => latencies[1],
            None if self.plan.standbys.is_some() => latencies[0],
            None => self.world.pick(&latencies),
        };
        Arc::new(Link { world: self.world.clone(), network: self.clone(), process, clock, latency })
    }
}

/// The path between one process and the server.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) world: Arc<World>,
    network: Arc<Network>,
    pub(crate) process: usize,
    pub(crate) clock: Arc<dyn Clock>,
    /// The longest time that a message takes without a fault.
    pub(crate) latency: Duration,
}

impl Link {
    fn has_outage(&self, matches: impl Fn(&Outage) -> bool) -> bool {
        let now = self.world.now();
        let is_current = |outage: &Outage| now < outage.until && outage.process.is_none_or(|cut| cut == self.process);
        lock(&self.network.outages).iter().any(|outage| is_current(outage) && matches(outage))
    }

    /// Decides whether a message has a fault that happens to `percent` of them. Returns a time of up to `longest`.
    fn message_fault(&self, percent: u64, longest: Duration) -> Option<Duration> {
        let plan = &self.network.plan;
        let now = self.world.now();
        let is_spared = now + MAX_DELAY >= plan.healed() || plan.is_calm(now) || plan.is_rival(self.process);
        (!is_spared && self.world.chance(percent)).then(|| {
            let length = self.world.up_to(longest / self.world.pick(&[1, 5]));
            self.world.fault(Some(self.process), Fault::Message, length);
            length
        })
    }

    /// Returns how long the next message takes, in either direction, or `None` if it is lost.
    pub(crate) fn transit(&self) -> Option<Duration> {
        let plan = &self.network.plan;
        if self.has_outage(|_| true) || self.message_fault(plan.lost_percent, Duration::ZERO).is_some() {
            return None;
        }
        let delay = self.message_fault(plan.late_percent, MAX_DELAY).unwrap_or_default();
        Some(self.latency / 2 + self.world.up_to(self.latency / 2) + delay)
    }

    /// Returns how long a second copy of the next request takes, if there is one.
    pub(crate) fn repetition(&self) -> Option<Duration> {
        if self.has_outage(|_| true) {
            return None;
        }
        self.message_fault(self.network.plan.repeated_percent, MAX_DELAY).map(|delay| self.latency + delay)
    }

    /// Decides whether the client's end is reset at the next message. Returns how long the server's end then stays open.
    pub(crate) fn reset(&self) -> Option<Duration> {
        self.message_fault(self.network.plan.reset_percent, MAX_RESET_DELAY)
    }

    pub(crate) fn is_rival(&self) -> bool {
        self.network.plan.is_rival(self.process)
    }

    pub(crate) fn rejects_waits(&self) -> bool {
        self.network.plan.rejects_waits
    }

    /// Records that the server has rejected a wait, and returns its error.
    pub(crate) fn rejection(&self) -> Error {
        self.world.record(Some(self.process), Event::WaitRejected(REJECTION));
        Error::rejected(REJECTION)
    }

    /// Records the round trip to a server that needs up to `work` for a request.
    pub(crate) fn record_round_trip(&self, work: Duration) {
        self.world.record(Some(self.process), Event::RoundTrip(self.latency * 2 + work));
    }

    /// Fails, after a round trip, if the server refuses connections.
    pub(crate) async fn check_accepted(&self) -> Result<()> {
        if !self.has_outage(|outage| outage.refuses) {
            return Ok(());
        }
        Sleep::new(self.clock.clone(), self.latency * 2).await;
        Err(Error::unsent("the server refused the connection"))
    }

    /// Sends a request, for which the server runs `answer` after `work`, and returns the first reply. If the request or
    /// its reply is lost, the call hangs or fails. After a reset, it fails before the request arrives.
    pub(crate) async fn call<T: fmt::Debug + Send + 'static>(
        self: &Arc<Self>,
        request: impl fmt::Debug + Clone + Send + 'static,
        work: Duration,
        answer: impl Fn() -> T + Clone + Send + 'static,
    ) -> Result<T> {
        self.note(format_args!("sends {request:?}"));
        self.check_accepted().await?;
        let reply = Mailbox::new();
        let on_loss = |link: &Link, reply: Arc<Mailbox<Result<T>>>| {
            if link.world.chance(30) {
                let error = Error::unavailable("the connection was reset");
                link.deliver(link.world.up_to(ms(300)), move || reply.put(Err(error)));
            }
        };
        let mut first = self.transit();
        if first.is_none() {
            on_loss(self, reply.clone());
        } else if let Some(delay) = self.reset() {
            first = first.map(|transit| transit + delay);
            let reply = reply.clone();
            self.deliver(self.latency / 2, move || reply.put(Err(Error::unavailable("the connection was reset"))));
        }
        for delay in first.into_iter().chain(self.repetition()) {
            let (link, reply, request, answer) = (self.clone(), reply.clone(), request.clone(), answer.clone());
            let arrive = move || {
                let answer = answer();
                link.note(format_args!("the server answers {request:?} with {answer:?}"));
                match link.transit() {
                    Some(delay) => link.deliver(delay, move || reply.put(Ok(answer))),
                    None => on_loss(&link, reply),
                }
            };
            self.world.after(delay + work, Timer::Outside(Box::new(arrive)));
        }
        reply.take().await
    }

    /// Runs `action` in the process after `delay`, or when the process resumes.
    pub(crate) fn deliver(&self, delay: Duration, action: impl FnOnce() + Send + 'static) {
        self.world.after(delay, Timer::Message(self.process, Box::new(action)));
    }

    /// Sends a message from the server to the process.
    pub(crate) fn push(&self, action: impl FnOnce() + Send + 'static) {
        if let Some(delay) = self.transit() {
            self.deliver(delay, action);
        }
    }

    pub(crate) fn note(&self, note: fmt::Arguments<'_>) {
        self.world.note(Some(self.process), note);
    }
}
