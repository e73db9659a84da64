//! Measures wakeup latency: the time from a holder's release or death until a waiter in another process has the lock.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::Duration;

use pilotman::blocking::{Locks, Mutex};
use pilotman_bench::{Failure, figure, machine_time, milliseconds, quantile, release_blocking};

/// How many releases and how many crashes are measured.
const RELEASES: u64 = 151;
const CRASHES: u64 = 51;
const NAME: &str = "wake";

/// Measures wakeups after releases and after crashes. Returns the median latency after a crash, in milliseconds.
pub(crate) fn measure(url: &str) -> Result<f64, Failure> {
    let mutex = Locks::connect(url)?.mutex(NAME);

    let mut holder = Holder::start(url)?;
    let releases: Vec<f64> =
        (0..RELEASES).map(|round| latency_after_release(&mutex, &mut holder, round)).collect::<Result<_, _>>()?;
    drop(holder);
    report("release", &releases);

    let crashes: Vec<f64> =
        (0..CRASHES).map(|round| latency_after_crash(&mutex, url, round)).collect::<Result<_, _>>()?;
    report("crash", &crashes);
    Ok(quantile(&crashes, 0.5))
}

fn report(event: &str, latencies: &[f64]) {
    figure(&format!("wake-{event}-p50"), quantile(latencies, 0.5), "ms");
    figure(&format!("wake-{event}-p90"), quantile(latencies, 0.9), "ms");
    figure(&format!("wake-{event}-longest"), quantile(latencies, 1.0), "ms");
}

/// Returns how long the holder keeps the lock: long enough for the waiter to block, and varied so that a polling
/// waiter can't synchronize with it.
fn hold_time(round: u64) -> Duration {
    // 7 919 is a prime, which scatters the rounds between 10 and 30 ms.
    Duration::from_micros(10_000 + round * 7_919 % 20_000)
}

fn latency_after_release(mutex: &Mutex, holder: &mut Holder, round: u64) -> Result<f64, Failure> {
    holder.send(&format!("hold {}", hold_time(round).as_micros()))?;
    holder.expect("held")?;
    let guard = mutex.acquire()?;
    let acquired_at = machine_time();
    let released_at = Duration::from_nanos(holder.read_line()?.parse()?);
    release_blocking(guard)?;
    Ok(milliseconds(acquired_at.saturating_sub(released_at)))
}

fn latency_after_crash(mutex: &Mutex, url: &str, round: u64) -> Result<f64, Failure> {
    let mut holder = Holder::start(url)?;
    holder.send("hold forever")?;
    holder.expect("held")?;
    let killer = thread::spawn(move || -> Result<Duration, Failure> {
        thread::sleep(hold_time(round));
        let killed_at = machine_time();
        holder.process.kill()?;
        Ok(killed_at)
    });
    let guard = mutex.acquire()?;
    let acquired_at = machine_time();
    let killed_at = killer.join().map_err(|_| "the killing thread panicked")??;
    release_blocking(guard)?;
    Ok(milliseconds(acquired_at.saturating_sub(killed_at)))
}

/// A child process that holds the lock.
struct Holder {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Holder {
    fn start(url: &str) -> Result<Self, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut process = command.args(["hold", url]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = process.stdin.take().ok_or("the holder's stdin is not piped")?;
        let output = BufReader::new(process.stdout.take().ok_or("the holder's stdout is not piped")?);
        Ok(Self { process, input, output })
    }

    fn send(&mut self, line: &str) -> Result<(), Failure> {
        writeln!(self.input, "{line}")?;
        Ok(())
    }

    fn read_line(&mut self) -> Result<String, Failure> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    fn expect(&mut self, word: &str) -> Result<(), Failure> {
        let answer = self.read_line()?;
        if answer == word { Ok(()) } else { Err(format!("expected {word:?} from the holder, got {answer:?}").into()) }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The process may have been killed already, but must still be reaped.
        let ended = self.process.kill().and_then(|()| self.process.wait());
        if let Err(error) = ended {
            eprintln!("the holder process was left running: {error}");
        }
    }
}

/// The entry point of the holder process. For each input line, acquires the lock and holds it for the given number of
/// microseconds, or forever if the line has no number.
pub(crate) fn run_holder(url: &str) -> Result<(), Failure> {
    let mutex = Locks::connect(url)?.mutex(NAME);
    for line in std::io::stdin().lines() {
        let line = line?;
        let guard = mutex.acquire()?;
        println!("held");
        let Some(micros) = line.strip_prefix("hold ").and_then(|word| word.parse().ok()) else {
            loop {
                thread::park();
            }
        };
        thread::sleep(Duration::from_micros(micros));
        let released_at = machine_time();
        release_blocking(guard)?;
        println!("{}", released_at.as_nanos());
    }
    Ok(())
}
