//! Runs worker processes that contend for one lock, and aggregates their results.

use std::future::Future;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::history::{Hold, Summary};
use crate::{Failure, figure, machine_time, quantile};

/// A task that repeatedly acquires and releases a lock.
pub trait Contender: Send + 'static {
    /// Waits for the lock. Returns the fencing token, or 0 if there is none.
    fn acquire(&mut self) -> impl Future<Output = Result<u64, Failure>> + Send;

    /// Releases the lock.
    fn release(&mut self) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// The parameters of a worker process.
#[derive(Debug, Clone)]
pub struct Work {
    /// The implementation to measure. Each benchmark defines its own names.
    pub side: String,
    /// The ports that the servers listen on.
    pub ports: Vec<u16>,
    /// How many tasks contend.
    pub tasks: usize,
    /// How long each hold lasts.
    pub hold: Duration,
    /// How long each task runs, unless it completes `rounds` holds sooner.
    pub time: Duration,
    /// The maximum number of holds per task.
    pub rounds: usize,
}

impl Work {
    fn arguments(&self) -> [String; 6] {
        let (hold, time) = (self.hold.as_micros().to_string(), self.time.as_micros().to_string());
        let ports = self.ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        [self.side.clone(), ports, self.tasks.to_string(), hold, time, self.rounds.to_string()]
    }

    fn parse(arguments: &[&str]) -> Result<Self, Failure> {
        let [side, ports, tasks, hold, time, rounds] = arguments else {
            return Err("a worker takes six arguments".into());
        };
        let micros = |text: &str| text.parse().map(Duration::from_micros);
        Ok(Self {
            side: (*side).to_owned(),
            ports: ports.split(',').map(str::parse).collect::<Result<_, _>>()?,
            tasks: tasks.parse()?,
            hold: micros(hold)?,
            time: micros(time)?,
            rounds: rounds.parse()?,
        })
    }
}

/// A handle to a worker process.
#[derive(Debug)]
pub struct Worker {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Worker {
    /// Spawns this program with `worker` as its first argument, and waits until the new process has connected.
    ///
    /// # Errors
    ///
    /// If the worker fails to start or connect.
    pub fn start(work: &Work) -> Result<Self, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("worker").args(work.arguments()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let input = process.stdin.take().ok_or("the worker's stdin is not piped")?;
        let output = BufReader::new(process.stdout.take().ok_or("the worker's stdout is not piped")?);
        let mut worker = Self { process, input, output };
        let mut line = String::new();
        worker.output.read_line(&mut line)?;
        if line != "ready\n" {
            return Err(format!("expected \"ready\" from the worker, got {line:?}").into());
        }
        Ok(worker)
    }

    /// Signals the worker to start contending.
    ///
    /// # Errors
    ///
    /// If the worker has exited.
    pub fn go(&mut self) -> io::Result<()> {
        writeln!(self.input, "go")
    }

    /// Waits for the worker to exit, and returns its holds, tagged with the worker index `process`.
    ///
    /// # Errors
    ///
    /// If the worker failed.
    pub fn wait_for_holds(mut self, process: usize) -> Result<Vec<Hold>, Failure> {
        let mut text = String::new();
        self.output.read_to_string(&mut text)?;
        let status = self.process.wait()?;
        if !status.success() {
            return Err(format!("a worker failed: {status}").into());
        }
        text.lines().map(|line| Hold::parse(process, line)).collect()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // Kill the worker if it is still running, which happens only after a failure.
        let ended = self.process.try_wait().and_then(|status| match status {
            Some(_) => Ok(()),
            None => self.process.kill().and_then(|()| self.process.wait()).map(drop),
        });
        if let Err(error) = ended {
            eprintln!("a worker was left running: {error}");
        }
    }
}

/// The entry point of a worker process. Takes the arguments after `worker`.
///
/// # Errors
///
/// If `connect` or a contender fails.
pub fn run<C: Contender, F: Future<Output = Result<Vec<C>, Failure>>>(
    arguments: &[&str],
    connect: impl FnOnce(Work) -> F,
) -> Result<(), Failure> {
    let work = Work::parse(arguments)?;
    let holds = Runtime::new()?.block_on(contend(work.clone(), connect(work)))?;
    let mut output = io::BufWriter::new(io::stdout().lock());
    for hold in holds {
        writeln!(output, "{}", hold.to_line())?;
    }
    output.flush()?;
    Ok(())
}

async fn contend<C: Contender>(
    work: Work,
    contenders: impl Future<Output = Result<Vec<C>, Failure>>,
) -> Result<Vec<Hold>, Failure> {
    let contenders = contenders.await?;
    println!("ready");
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    if line != "go\n" {
        return Err("the parent process sent no start signal".into());
    }
    let mut tasks: JoinSet<_> = contenders.into_iter().map(|contender| take_turns(contender, work.clone())).collect();
    let mut holds = Vec::new();
    while let Some(ended) = tasks.join_next().await {
        holds.extend(ended??);
    }
    Ok(holds)
}

async fn take_turns(mut contender: impl Contender, work: Work) -> Result<Vec<Hold>, Failure> {
    let start = Instant::now();
    let mut holds = Vec::new();
    while holds.len() < work.rounds && start.elapsed() < work.time {
        let requested = machine_time();
        let token = contender.acquire().await?;
        let acquired = machine_time();
        if !work.hold.is_zero() {
            tokio::time::sleep(work.hold).await;
        }
        let released = machine_time();
        contender.release().await?;
        holds.push(Hold { process: 0, requested, acquired, released, token });
    }
    Ok(holds)
}

/// The combined results of several runs of one implementation.
#[derive(Debug, Default)]
pub struct Runs {
    all: Summary,
    /// The number of requests in all runs, divided by the number of servers.
    requests: f64,
    holds: usize,
    time: Duration,
    /// Each run's ratio of the longest wait to the mean wait.
    unfairness: Vec<f64>,
}

impl Runs {
    /// Runs `processes` workers once, and adds their results. The callback `requests` returns the servers' total
    /// request count, or zero if the benchmark doesn't count requests.
    ///
    /// # Errors
    ///
    /// If a worker fails, or the history shows overlapping holds or decreasing tokens.
    pub fn run_once(
        &mut self,
        processes: usize,
        work: &Work,
        requests: impl Fn() -> Result<u64, Failure>,
    ) -> Result<(), Failure> {
        let mut workers: Vec<Worker> = (0..processes).map(|_| Worker::start(work)).collect::<Result<_, _>>()?;
        let before = requests()?;
        for worker in &mut workers {
            worker.go()?;
        }
        let mut holds = Vec::new();
        for (process, worker) in workers.into_iter().enumerate() {
            holds.extend(worker.wait_for_holds(process)?);
        }
        self.requests += (requests()? - before) as f64 / work.ports.len() as f64;
        self.holds += holds.len();
        self.time += work.time;
        let summary = Summary::of(holds, processes * work.tasks)?;
        self.unfairness.push(summary.longest_wait() / summary.mean_wait());
        self.all.append(summary);
        Ok(())
    }

    /// Returns a quantile of the cross-process hand-off latency, in milliseconds.
    pub fn cross_process_latency(&self, share: f64) -> f64 {
        quantile(&self.all.cross_process, share)
    }

    /// Returns the mean number of requests that each server received per hold.
    pub fn requests_per_hold(&self) -> f64 {
        self.requests / self.holds as f64
    }

    /// Returns the ratio of the longest wait to the mean wait. Uses the median of the runs' ratios, because the
    /// longest wait of all runs mostly reflects machine noise.
    pub fn unfairness(&self) -> f64 {
        quantile(&self.unfairness, 0.5)
    }

    /// Prints this implementation's own figures, without comparing them to a baseline.
    pub fn report(&self, prefix: &str) {
        let all = &self.all;
        figure(&format!("{prefix}-elsewhere-p50"), self.cross_process_latency(0.5), "ms");
        figure(&format!("{prefix}-wait-mean"), all.mean_wait(), "ms");
        figure(&format!("{prefix}-wait-p99"), quantile(&all.waits, 0.99), "ms");
        figure(&format!("{prefix}-each"), self.time.as_secs_f64() * 1e3 / self.holds as f64, "ms");
        if !all.same_process.is_empty() {
            figure(&format!("{prefix}-here-p50"), quantile(&all.same_process, 0.5), "ms");
        }
        let cross_process_share =
            all.cross_process.len() as f64 / (all.cross_process.len() + all.same_process.len()) as f64;
        figure(&format!("{prefix}-elsewhere"), cross_process_share * 100.0, "%");
    }
}

/// Prints the standard contention figures for pilotman and a baseline.
pub fn compare(prefix: &str, ours: &Runs, baseline: &Runs, baseline_name: &str) {
    figure(&format!("{prefix}-p50"), ours.cross_process_latency(0.5) / baseline.cross_process_latency(0.5), "×");
    figure(&format!("{prefix}-p99"), ours.cross_process_latency(0.99), "ms");
    figure(&format!("{prefix}-longest-wait"), ours.unfairness(), "× mean");
    ours.report(&format!("{prefix}-pilotman"));
    baseline.report(&format!("{prefix}-{baseline_name}"));
    figure(&format!("{prefix}-{baseline_name}-p99"), baseline.cross_process_latency(0.99), "ms");
    figure(&format!("{prefix}-{baseline_name}-longest-wait"), baseline.unfairness(), "× mean");
}
