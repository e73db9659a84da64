use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Environment, Extensions, ForceRelease, Grant, Holder, Holding, Inspect,
    Inspection, Outcome, Prepared, Released, Renewal,
};
use pilotman_core::{Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Result, Target};

/// Stands in for your service. Each call of [`Board::ask`] would be one atomic request.
#[derive(Debug, Default)]
pub(crate) struct Server {
    entries: HashMap<String, Entry>,
    last_token: u64,
}

#[derive(Debug)]
struct Entry {
    id: AttemptId,
    holder: Holder,
    expires: Instant,
}

impl Server {
    fn live_entry(&mut self, key: &str) -> Option<&mut Entry> {
        self.entries.get_mut(key).filter(|entry| Instant::now() < entry.expires)
    }

    /// Returns the entry of this attempt, unless it has expired or been broken.
    fn own_entry(&mut self, attempt: &Attempt) -> Option<&mut Entry> {
        self.live_entry(key(attempt)).filter(|entry| entry.id == attempt.id)
    }

    fn remove(&mut self, attempt: &Attempt) -> bool {
        self.own_entry(attempt).is_some() && self.entries.remove(key(attempt)).is_some()
    }

    fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }
}

/// Mutexes with leases and fencing tokens.
#[derive(Debug)]
pub(crate) struct Board {
    server: Arc<Mutex<Server>>,
    environment: OnceLock<Environment>,
}

impl Board {
    pub(crate) fn new(server: Arc<Mutex<Server>>) -> Self {
        Self { server, environment: OnceLock::new() }
    }

    fn ask<'a, T>(&'a self, request: impl FnOnce(&mut Server) -> T + Send + 'a) -> BoxFuture<'a, T> {
        Box::pin(async move { request(&mut self.server.lock().expect("no request panics")) })
    }
}

fn key(attempt: &Attempt) -> &String {
    attempt.spec.prepared()
}

fn end_of_lease(attempt: &Attempt) -> Instant {
    Instant::now() + attempt.spec.lease.expect("the backend has a default lease")
}

impl Backend for Board {
    fn kind(&self) -> &'static str {
        "board"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        let [shortest, default, longest] = [1, 30, 3600].map(Duration::from_secs);
        capabilities.lease = Some(LeaseBounds::new(shortest, longest, Some(default)));
        capabilities.loss = true;
        capabilities.fencing = Fencing::Always;
        capabilities.fencing_scope = "Tokens keep increasing until the server restarts.";
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.force_release = Some(self);
        extensions
    }

    fn start(&self, environment: Environment) {
        self.environment.get_or_init(|| environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.physical_name(target)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.as_str().to_owned())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.ask(|_| Ok(()))
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        let process = self.environment.get().expect("the engine has started the backend").process();
        let mut holder = Holder::default();
        holder.set_process(&process);
        holder.owner = process;
        holder.owner_id = Some(attempt.id.public());
        holder.primitive = Some(attempt.spec.target.primitive.as_str());
        self.ask(move |server| {
            // The same id may ask again after a lost reply, and must not be refused for its own hold.
            if server.live_entry(key(attempt)).is_some_and(|entry| entry.id != attempt.id) {
                return Ok(Outcome::Contended { retry_after: None });
            }
            let token = Some(server.next_token());
            holder.token = token;
            let entry = Entry { id: attempt.id, holder, expires: end_of_lease(attempt) };
            server.entries.insert(key(attempt).clone(), entry);
            Ok(Outcome::Granted(Grant { token, ..Grant::default() }))
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.ask(|server| {
            let abandon = |attempt| {
                server.remove(attempt);
                Ok(())
            };
            attempts.iter().map(abandon).collect()
        })
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        self.ask(|server| {
            let renew = |hold: &Arc<Holding>| {
                let Some(entry) = server.own_entry(&hold.attempt) else { return Ok(Renewal::Gone(LossReason::Gone)) };
                entry.expires = end_of_lease(&hold.attempt);
                Ok(Renewal::Renewed { valid_from: None })
            };
            holds.iter().map(renew).collect()
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        self.ask(|server| {
            let release = |hold: &Arc<Holding>| {
                let was_held = server.remove(&hold.attempt);
                Ok(if was_held { Released::Free { others_wait: true } } else { Released::Gone(LossReason::Gone) })
            };
            holds.iter().map(release).collect()
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        self.ask(|server| {
            let token = server.next_token();
            let entry = server.own_entry(&hold.attempt).ok_or_else(|| Error::lost(LossReason::Gone))?;
            entry.holder.token = Some(token);
            Ok(token)
        })
    }
}

impl Inspect for Board {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        self.ask(|server| {
            let mut inspection = Inspection::default();
            inspection.name = Some(target.name.as_str().to_owned());
            inspection.physical = self.physical_name(target)?;
            inspection.holders.extend(server.live_entry(&inspection.physical).map(|entry| entry.holder.clone()));
            Ok(inspection)
        })
    }
}

impl ForceRelease for Board {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        self.ask(move |server| {
            let key = self.physical_name(target)?;
            let is_chosen =
                server.live_entry(&key).is_some_and(|entry| only.is_none_or(|only| entry.holder.is_among(only)));
            let broken = if is_chosen { server.entries.remove(&key) } else { None };
            Ok(Vec::from_iter(broken.map(|entry| entry.holder)))
        })
    }
}
