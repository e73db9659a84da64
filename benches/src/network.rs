//! A relay that gives loopback the round trip of a network.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};

use crate::Result;

/// The round trip to a server on another machine.
pub(crate) const FAR: Duration = Duration::from_micros(500);
const PINGS: usize = 301;

/// Starts a thread for what is outside the measured program, and returns its runtime.
pub(crate) fn start_thread() -> Result<Handle> {
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name("load".into()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// A fixed delay that is finer than tokio's timer, which has steps of 1 ms. All its waits share one kernel timer.
#[derive(Clone)]
pub(crate) struct Delay {
    time: Duration,
    waits: mpsc::UnboundedSender<(Instant, oneshot::Sender<()>)>,
}

impl Delay {
    pub(crate) fn start(runtime: &Handle, time: Duration) -> Result<Self> {
        let _context = runtime.enter();
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        #[allow(deprecated, reason = "it is sound for an `OwnedFd`, and its replacement is unsafe")]
        let timer = AsyncFd::new(timerfd_create(TimerfdClockId::Monotonic, flags)?)?;
        let (waits, mut queue) = mpsc::unbounded_channel::<(Instant, oneshot::Sender<()>)>();
        runtime.spawn(async move {
            while let Some((end, waiter)) = queue.recv().await {
                sleep_until(&timer, end).await.expect("the timer is valid");
                // A waiter is gone if its connection has closed.
                waiter.send(()).ok();
            }
        });
        Ok(Self { time, waits })
    }

    /// Starts the delay now. The future waits for its end.
    pub(crate) fn pass(&self) -> impl Future<Output = ()> + Send + use<> {
        let (waiter, end) = oneshot::channel();
        self.waits.send((Instant::now() + self.time, waiter)).expect("the timer's task is running");
        async { end.await.expect("the timer's task is running") }
    }
}

async fn sleep_until(timer: &AsyncFd<OwnedFd>, end: Instant) -> Result<()> {
    while let Some(time) = end.checked_duration_since(Instant::now()).filter(|time| !time.is_zero()) {
        let once = Itimerspec { it_interval: Timespec::default(), it_value: time.try_into()? };
        // Setting the timer also resets it, so it needs no read.
        timerfd_settime(timer, TimerfdTimerFlags::empty(), &once)?;
        timer.readable().await?.clear_ready();
    }
    Ok(())
}

pub(crate) struct Network {
    runtime: Handle,
    /// `None` if clients connect directly.
    delay: Option<Delay>,
}

impl Network {
    /// Creates a network with this round trip, or plain loopback.
    pub(crate) async fn new(runtime: &Handle, round_trip: Option<Duration>) -> Result<Self> {
        let mut network = Self { runtime: runtime.clone(), delay: None };
        if let Some(time) = round_trip {
            let mut delay = Delay::start(runtime, time)?;
            network.delay = Some(delay.clone());
            // Loopback and the relay take some of the time.
            delay.time = (time * 2).saturating_sub(network.round_trip().await?);
            network.delay = Some(delay);
        }
        Ok(network)
    }

    /// Returns the port at which clients reach a server through this network.
    pub(crate) fn route(&self, server: u16) -> Result<u16> {
        let Some(delay) = self.delay.clone() else { return Ok(server) };
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let _context = self.runtime.enter();
        let (port, listener) = (listener.local_addr()?.port(), TcpListener::from_std(listener)?);
        self.runtime.spawn(async move {
            // An error closes the connection, which fails the row.
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, server, delay.clone()));
            }
        });
        Ok(port)
    }

    /// Measures the median round trip to an echo server, without load.
    pub(crate) async fn round_trip(&self) -> Result<Duration> {
        let echo = std::net::TcpListener::bind("127.0.0.1:0")?;
        let mut stream = TcpStream::connect(("127.0.0.1", self.route(echo.local_addr()?.port())?)).await?;
        std::thread::spawn(move || echo.accept().and_then(|(stream, _)| io::copy(&mut &stream, &mut &stream)));
        let ping = async move {
            let mut times = Vec::new();
            for _ in 0..PINGS {
                let start = Instant::now();
                stream.write_u8(0).await?;
                stream.read_u8().await?;
                times.push(start.elapsed());
            }
            times.sort();
            io::Result::Ok(times[PINGS / 2])
        };
        Ok(tokio::spawn(ping).await??)
    }
}

/// Delays only the requests. That costs half as many timers, and no client can tell the difference.
async fn relay(mut client: TcpStream, server: u16, delay: Delay) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", server)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let (in_flight, mut arrivals) = mpsc::unbounded_channel();
    let send = async move {
        let mut buffer = vec![0; 16 * 1024];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            in_flight.send((delay.pass(), buffer[..length].to_vec())).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        io::Result::Ok(())
    };
    let deliver = async {
        while let Some((arrival, bytes)) = arrivals.recv().await {
            arrival.await;
            to_server.write_all(&bytes).await?;
        }
        to_server.shutdown().await
    };
    let reply = async {
        tokio::io::copy(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(send, deliver, reply).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_round_trip_takes_at_least_the_delay() {
        let (runtime, time) = (Handle::current(), Duration::from_micros(500));
        let network = Network { delay: Some(Delay::start(&runtime, time).unwrap()), runtime };
        assert!(network.round_trip().await.unwrap() >= time);
    }
}
