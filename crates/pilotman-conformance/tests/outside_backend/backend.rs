//! The backend. Its futures use sockets, timers and tasks of tokio, as the interface lets them.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BackendError, BoxFuture, Environment, Grant, Holding, Outcome, Prepared, Purpose, Released,
    Renewal,
};
use pilotman_core::{
    Capabilities, Error, ErrorKind, Fencing, LeaseBounds, LockOptions, LossReason, Primitive, Result, Target, Waiting,
};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::server::word;

type Request = (String, oneshot::Sender<String>);

/// Locks on a server that is asked line by line.
#[derive(Debug)]
pub(crate) struct TcpBackend {
    port: u16,
    /// Takes requests to the task that has the connection.
    connection: Mutex<Option<mpsc::UnboundedSender<Request>>>,
    environment: OnceLock<Environment>,
}

/// Sends requests and hands out the answers, until nobody asks any more or the connection ends.
async fn carry(stream: TcpStream, mut requests: mpsc::UnboundedReceiver<Request>) {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    let mut waiting = HashMap::new();
    let mut number = 0_u64;
    loop {
        tokio::select! {
            request = requests.recv() => {
                let Some((text, reply)) = request else { return };
                number += 1;
                waiting.insert(number, reply);
                if writer.write_all(format!("{number} {text}\n").as_bytes()).await.is_err() {
                    return;
                }
            }
            line = lines.next_line() => {
                let Ok(Some(line)) = line else { return };
                let Some((number, answer)) = line.split_once(' ') else { return };
                if let Some(reply) = number.parse().ok().and_then(|number: u64| waiting.remove(&number)) {
                    // Whoever asked may have given up.
                    let _ = reply.send(answer.to_owned());
                }
            }
        }
    }
}

impl TcpBackend {
    pub(crate) fn new(port: u16) -> Self {
        Self { port, connection: Mutex::new(None), environment: OnceLock::new() }
    }

    async fn connection(&self) -> Result<mpsc::UnboundedSender<Request>> {
        let mut connection = self.connection.lock().await;
        if let Some(open) = connection.as_ref().filter(|open| !open.is_closed()) {
            return Ok(open.clone());
        }
        let unreachable = |why: &str| Error::unsent(format!("no connection: {why}"));
        let connect = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
        let stream = tokio::time::timeout(Duration::from_secs(5), connect)
            .await
            .map_err(|_| unreachable("too slow"))?
            .map_err(|error| unreachable("refused").with_source(error))?;
        stream.set_nodelay(true).map_err(|error| unreachable("no options").with_source(error))?;
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(carry(stream, requests));
        *connection = Some(sender.clone());
        Ok(sender)
    }

    async fn ask(&self, verb: &str, attempt: &Attempt) -> Result<String> {
        let lease = attempt.spec.lease.unwrap_or_default().as_millis();
        let text = format!("{verb} {} {} {lease}", attempt.spec.prepared::<String>(), attempt.id);
        let (reply, answer) = oneshot::channel();
        let lost = || Error::new(ErrorKind::Unavailable, "the connection ended");
        self.connection().await?.send((text, reply)).map_err(|_| lost())?;
        match tokio::time::timeout(Duration::from_secs(5), answer).await {
            Ok(answer) => answer.map_err(|_| lost()),
            Err(_) => Err(Error::unavailable("no answer in time")),
        }
    }
}

fn token(answer: &str) -> Option<u64> {
    answer.strip_prefix("granted ")?.parse().ok()
}

impl Backend for TcpBackend {
    fn kind(&self) -> &'static str {
        "tcp"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.fencing = Fencing::Always;
        capabilities.fencing_scope = "as long as the server runs";
        capabilities.waiting = Waiting::Queue;
        let (shortest, longest) = (Duration::from_millis(100), Duration::from_secs(3600));
        capabilities.lease = Some(LeaseBounds::new(shortest, longest, Some(Duration::from_secs(30))));
        capabilities.loss = true;
        capabilities.cross_process = true;
        capabilities.frees_dead_holder_within = Duration::from_millis(300);
        capabilities
    }

    fn start(&self, environment: Environment) {
        self.environment.set(environment).expect("a backend is started once");
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        match target.primitive {
            Primitive::Mutex => Ok(Arc::new(word(target.name.as_str()))),
            other => Err(Error::unsupported(format!("this server has no {other} locks"))),
        }
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.as_str().to_owned())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.connection().await.map(drop) })
    }

    fn ready(&self, _: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        let is_open = self.connection.try_lock().is_ok_and(|open| open.as_ref().is_some_and(|open| !open.is_closed()));
        (!is_open).then(|| self.check())
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let answer = self.ask("try", attempt).await?;
            Ok(match token(&answer) {
                Some(token) => Outcome::Granted(Grant { token: Some(token), ..Grant::default() }),
                None => Outcome::Contended { retry_after: None },
            })
        })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            let clock = &self.environment.get().expect("started before it is used").clock;
            loop {
                let asked = clock.now();
                if let Some(token) = token(&self.ask("wait", attempt).await?) {
                    return Ok(Grant { token: Some(token), valid_from: Some(asked), lease: None, state: None });
                }
            }
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let mut results = Vec::new();
            for attempt in attempts {
                results.push(self.ask("abandon", attempt).await.map(drop));
            }
            results
        })
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            let mut results = Vec::new();
            for hold in holds {
                results.push(self.ask("renew", &hold.attempt).await.map(|answer| match answer.as_str() {
                    "ok" => Renewal::Renewed { valid_from: None },
                    _ => Renewal::Gone(LossReason::Gone),
                }));
            }
            results
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move {
            let mut results = Vec::new();
            for hold in holds {
                results.push(self.ask("release", &hold.attempt).await.map(|answer| match answer.as_str() {
                    "ok" => Released::Free { others_wait: false },
                    _ => Released::Gone(LossReason::Gone),
                }));
            }
            results
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async {
            let answer = self.ask("mint", &hold.attempt).await?;
            token(&answer).ok_or_else(|| Error::lost(LossReason::Gone))
        })
    }
}
