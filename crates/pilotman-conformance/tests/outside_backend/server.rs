//! A lock server: a line with a request, a line with its answer.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

/// How long a request that waits is kept before it is answered that others hold the lock.
const SLICE: Duration = Duration::from_millis(200);

struct Hold {
    attempt: String,
    token: u64,
    until: Instant,
}

#[derive(Default)]
struct Locks {
    holds: HashMap<String, Hold>,
    /// Waits by their attempts.
    waits: HashMap<String, AbortHandle>,
    last_token: u64,
    refused: usize,
}

struct State {
    locks: Mutex<Locks>,
    changed: watch::Sender<()>,
}

/// One request: what to do, and for which attempt.
#[derive(Clone)]
struct Request {
    verb: String,
    name: String,
    attempt: String,
    lease: Duration,
}

impl State {
    /// The token of a new hold, or of the one that this attempt has already.
    fn take(&self, request: &Request) -> Option<u64> {
        let mut locks = self.locks.lock().unwrap();
        let now = Instant::now();
        match locks.holds.get(&request.name) {
            Some(hold) if hold.attempt == request.attempt => return Some(hold.token),
            Some(hold) if hold.until > now => return None,
            _ => {}
        }
        locks.last_token += 1;
        let token = locks.last_token;
        let hold = Hold { attempt: request.attempt.clone(), token, until: now + request.lease };
        locks.holds.insert(request.name.clone(), hold);
        Some(token)
    }

    async fn wait(&self, request: &Request) -> Option<u64> {
        let end = Instant::now() + SLICE;
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(token) = self.take(request) {
                return Some(token);
            }
            let free = self.locks.lock().unwrap().holds.get(&request.name).map_or(end, |hold| hold.until);
            if timeout_at(end.min(free), changed.changed()).await.is_err() && Instant::now() >= end {
                return None;
            }
        }
    }

    fn answer(&self, request: &Request) -> String {
        if request.verb == "try" {
            return granted(self.take(request));
        }
        let mut locks = self.locks.lock().unwrap();
        let is_theirs = |hold: &&mut Hold| hold.attempt == request.attempt && hold.until > Instant::now();
        let found = match request.verb.as_str() {
            "renew" => locks.holds.get_mut(&request.name).filter(is_theirs).map(|hold| {
                hold.until = Instant::now() + request.lease;
                "ok".to_owned()
            }),
            "mint" => {
                let token = locks.last_token + 1;
                let found = locks.holds.get_mut(&request.name).filter(is_theirs).map(|hold| {
                    hold.token = token;
                    format!("granted {token}")
                });
                locks.last_token += u64::from(found.is_some());
                found
            }
            "release" | "abandon" => {
                if let Some(wait) = locks.waits.remove(&request.attempt) {
                    wait.abort();
                }
                let held = locks.holds.get_mut(&request.name).filter(is_theirs).is_some();
                held.then(|| locks.holds.remove(&request.name)).map(|_| "ok".to_owned())
            }
            "break" => locks.holds.remove(&request.name).map(|_| "ok".to_owned()),
            "held" => Some(locks.holds.values().filter(|hold| hold.until > Instant::now()).count().to_string()),
            "refused" => Some(locks.refused.to_string()),
            _ => {
                locks.refused += 1;
                None
            }
        };
        drop(locks);
        self.changed.send_replace(());
        found.unwrap_or_else(|| "gone".to_owned())
    }
}

fn granted(token: Option<u64>) -> String {
    token.map_or("contended".to_owned(), |token| format!("granted {token}"))
}

async fn serve(state: Arc<State>, stream: TcpStream) {
    let (reader, mut writer) = stream.into_split();
    let (answers, mut sent) = mpsc::unbounded_channel::<String>();
    tokio::spawn(async move {
        while let Some(answer) = sent.recv().await {
            if writer.write_all(answer.as_bytes()).await.is_err() {
                return;
            }
        }
    });
    let mut lines = tokio::io::BufReader::new(reader).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let words: Vec<_> = line.split(' ').collect();
        let word = |at: usize| words.get(at).copied().unwrap_or_default().to_owned();
        let lease = Duration::from_millis(word(4).parse().unwrap_or(0));
        let (number, request) = (word(0), Request { verb: word(1), name: word(2), attempt: word(3), lease });
        if request.verb != "wait" {
            // The client may have gone; whoever asks next finds out.
            let _ = answers.send(format!("{number} {}\n", state.answer(&request)));
            continue;
        }
        let (task, answers) = (state.clone(), answers.clone());
        let attempt = request.attempt.clone();
        let wait = tokio::spawn(async move {
            let token = task.wait(&request).await;
            let _ = answers.send(format!("{number} {}\n", granted(token)));
        });
        state.locks.lock().unwrap().waits.insert(attempt, wait.abort_handle());
    }
}

/// A server on a port of this machine, which ends when this is dropped.
pub(crate) struct Server {
    pub(crate) port: u16,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub(crate) fn start() -> Self {
        let listener = StdListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        listener.set_nonblocking(true).expect("a listener for tokio");
        let port = listener.local_addr().expect("its port").port();
        let (stop, stopped) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let accept = async move {
            let listener = TcpListener::from_std(listener).expect("a listener");
            let state = Arc::new(State { locks: Mutex::default(), changed: watch::Sender::new(()) });
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(state.clone(), stream));
            }
        };
        let thread = std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! { () = accept => {}, _ = stopped => {} }
            });
        });
        Self { port, stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("a server that did not panic");
        }
    }
}

/// How a name is written in a line.
pub(crate) fn word(name: &str) -> String {
    name.bytes().map(|byte| format!("{byte:02x}")).collect()
}

/// Asks the server from outside of the backend.
pub(crate) fn ask(port: u16, verb: &str, name: &str) -> String {
    let mut stream = StdStream::connect((Ipv4Addr::LOCALHOST, port)).expect("the server");
    writeln!(stream, "0 {verb} {} - 0", word(name)).expect("a request");
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).expect("an answer");
    line.trim_start_matches("0 ").trim().to_owned()
}
