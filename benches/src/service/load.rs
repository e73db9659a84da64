//! The service's users. Each connection sends its next request when the last one is answered.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::Result;
use crate::figure::micros;

pub(super) const CONNECTIONS: usize = 32;
pub(super) const NAMES: usize = 10_000;
const HOT_NAMES: usize = 4;
/// One request in this many uses a hot name.
const HOT_EVERY: usize = 20;

pub(super) struct Load(Vec<User>);

struct User {
    stream: TcpStream,
    /// The source of the names. Every side gets the same sequence.
    random: DefaultHasher,
}

impl Load {
    /// Spreads the connections over the ports. They run on `runtime`.
    pub(super) async fn connect(runtime: &Handle, ports: Vec<u16>) -> Result<Self> {
        let mut users = Vec::new();
        for (index, &port) in ports.iter().cycle().take(CONNECTIONS).enumerate() {
            let stream = runtime.spawn(TcpStream::connect(("127.0.0.1", port))).await??;
            let mut random = DefaultHasher::new();
            index.hash(&mut random);
            users.push(User { stream, random });
        }
        Ok(Self(users))
    }

    /// Returns the answers per second, and the latency of each request in microseconds.
    pub(super) async fn run(&mut self, runtime: &Handle, time: Duration) -> Result<(f64, Vec<f64>)> {
        let (end, mut tasks) = (Instant::now() + time, JoinSet::new());
        for mut user in self.0.drain(..) {
            tasks.spawn_on(async move { (user.run(end).await, user) }, runtime);
        }
        let mut latencies = Vec::new();
        for (user_latencies, user) in tasks.join_all().await {
            latencies.extend(user_latencies?);
            self.0.push(user);
        }
        // Each user's last answer comes after the end.
        Ok(((latencies.len() - CONNECTIONS) as f64 / time.as_secs_f64(), latencies))
    }
}

impl User {
    async fn run(&mut self, end: Instant) -> Result<Vec<f64>> {
        let (mut latencies, mut response) = (Vec::new(), Vec::with_capacity(1024));
        while latencies.is_empty() || Instant::now() < end {
            let names = if self.pick(HOT_EVERY) == 0 { HOT_NAMES } else { NAMES };
            let request = format!("GET /{} HTTP/1.1\r\nHost: localhost\r\n\r\n", self.pick(names));
            let start = Instant::now();
            self.stream.write_all(request.as_bytes()).await?;
            response.clear();
            while !response.ends_with(b"\r\n\r\n") {
                let is_closed = self.stream.read_buf(&mut response).await? == 0;
                if is_closed || !response.iter().zip(b"HTTP/1.1 204").all(|(a, b)| a == b) {
                    return Err(format!("a request failed: {}", String::from_utf8_lossy(&response)).into());
                }
            }
            latencies.push(micros(start.elapsed()));
        }
        Ok(latencies)
    }

    fn pick(&mut self, count: usize) -> usize {
        self.random.write_u8(0);
        self.random.finish() as usize % count
    }
}
