//! Breaks each exchange between the `pilotman` command and a real server, and judges the result as a user would.
//!
//! A healthy run of a scenario lists its exchanges. A *case* repeats the scenario, and breaks one exchange in one way.
//! Its name is `BACKEND/SCENARIO/EXCHANGE/BREAK`.
//!
//! | module | contents |
//! |---|---|
//! | `backends` | one line for each backend |
//! | `scenarios`, `verdict` | what the clients do, what must hold, and the known failures |
//! | `case`, `client` | the processes of one case |
//! | `proxy`, `exchange`, `protocol`, `grpc` | the breaks, and how a case finds its exchange |
//! | `pace` | runs cases side by side |

#![cfg(unix)]
#![forbid(unsafe_code)]

mod backends;
mod case;
mod client;
mod exchange;
mod grpc;
mod pace;
mod protocol;
mod proxy;
mod scenarios;
mod verdict;

use std::io;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;
use clap::builder::PossibleValuesParser;
use pilotman_testkit::servers;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use backends::{BACKENDS, Backend, Server};
use case::Case;
use exchange::{Exchange, Target};
use scenarios::{SCENARIOS, Scenario};

/// Breaks each exchange between the command and a real server in each way, and judges the result.
#[derive(Parser)]
#[command(name = "cargo xtask sweep", bin_name = "cargo xtask sweep", no_binary_name = true, args_override_self = true)]
struct Options {
    /// The cases to run, as BACKEND/SCENARIO/EXCHANGE/BREAK (default: all). A part may contain one `*`, and the last
    /// parts may be omitted: `redis/job`, `*/wait/end-*/lost-reply`.
    cases: Vec<String>,
    /// The backends to run (default: all).
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(BACKENDS.iter().map(|b| b.name)))]
    backend: Vec<String>,
    /// The `pilotman` program to test. `cargo xtask sweep` builds one by default.
    #[arg(long, value_name = "PATH")]
    command: PathBuf,
    /// Run only every Nth case.
    #[arg(long, value_name = "N", default_value = "1")]
    every: NonZero<usize>,
    /// The most cases that run side by side.
    #[arg(long, default_value = "128")]
    jobs: NonZero<usize>,
    /// List the cases instead of running them.
    #[arg(long)]
    list: bool,
    /// Print the trace of each run, even if it passes.
    #[arg(long, short)]
    verbose: bool,
}

impl Options {
    fn selects(&self, name: &str) -> bool {
        self.cases.is_empty() || self.cases.iter().any(|pattern| verdict::matches(pattern, name))
    }

    fn selects_backend(&self, backend: &Backend) -> bool {
        self.selects(backend.name) && (self.backend.is_empty() || self.backend.iter().any(|name| name == backend.name))
    }
}

/// A case, or without a target the healthy run.
struct Plan<'a> {
    name: String,
    server: &'a Server,
    scenario: &'static Scenario,
    target: Option<Target>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Passed,
    /// The case passed, but the lock stayed held for a while, as a client had announced.
    Leftover,
    /// The exchange didn't occur, so the case doesn't count.
    NotFired,
    KnownFailure,
    Failed,
}

/// Runs the cases that the arguments of `cargo xtask sweep` select, and prints the results.
///
/// # Errors
///
/// Fails if a server doesn't start, if no break fires, or if a case fails and is not a known failure.
pub fn run(arguments: impl IntoIterator<Item = impl Into<String>>) -> io::Result<()> {
    let (options, start) = (Options::parse_from(arguments.into_iter().map(Into::<String>::into)), Instant::now());
    // The cases need more than the usual 1 024 descriptors.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;

    let selected = BACKENDS.iter().filter(|backend| options.selects_backend(backend));
    let (backends, skipped): (Vec<_>, Vec<_>) = selected.partition(|backend| servers::is_available(backend.server));
    for backend in skipped.iter() {
        pilotman_testkit::harness::skip(&format!("needs {}", backend.server));
    }
    let servers = pace::map(&backends, backends.len(), |&backend| backend.start());
    let servers = servers.into_iter().collect::<io::Result<Vec<_>>>()?;
    servers.iter().try_for_each(|server| warm_up(server, &options))?;

    let plans = plan_cases(&servers, &options)?;
    if options.list {
        for plan in plans.iter() {
            println!("{}", plan.name);
        }
        return Ok(());
    }
    println!("found {} cases in {} s", plans.len(), start.elapsed().as_secs());
    let outcomes = pace::map(&plans, options.jobs.get(), |plan| match run_case(plan, &options)?.0 {
        // Only a case that has shown nothing is repeated, never a failure.
        Outcome::NotFired => Ok(run_case(plan, &options)?.0),
        outcome => Ok(outcome),
    });
    let outcomes = outcomes.into_iter().collect::<io::Result<Vec<_>>>()?;
    println!("finished in {} s", start.elapsed().as_secs());
    report(&backends, &plans, &outcomes)
}

fn warm_up(server: &Server, options: &Options) -> io::Result<()> {
    let mut case = Case::new(&options.command, server, None)?;
    scenarios::warm_up(&mut case)?;
    if case.verdict.findings.is_empty() {
        return Ok(());
    }
    print!("{}", case.trace.lock().text);
    Err(io::Error::other(format!("the command can't use {}", server.backend.name)))
}

/// Runs each scenario without a break, and returns the selected cases for its exchanges.
fn plan_cases<'a>(servers: &'a [Server], options: &Options) -> io::Result<Vec<Plan<'a>>> {
    let mut healthy = Vec::new();
    for scenario in SCENARIOS {
        for server in servers {
            let name = format!("{}/{}", server.backend.name, scenario.name);
            healthy.extend(options.selects(&name).then_some(Plan { name, server, scenario, target: None }));
        }
    }
    let mut plans = Vec::new();
    for (run, result) in healthy.iter().zip(pace::map(&healthy, options.jobs.get(), |run| run_case(run, options))) {
        let (Outcome::Passed, exchanges) = result? else {
            return Err(io::Error::other(format!("{} fails without a break", run.name)));
        };
        for (index, exchange) in exchanges.iter().enumerate() {
            let is_repeated_poll = exchanges[..index].iter().filter(|earlier| exchange.repeats(earlier)).count() > 2;
            if run.scenario.phases.contains(&exchange.id.phase) && !is_repeated_poll {
                plans.extend(exchange.breaks(run.server.backend.protocol).map(|way| {
                    let name = format!("{}/{}/{}", run.name, exchange.id, way.name());
                    (index, Plan { name, target: Some((exchange.id.clone(), way)), ..*run })
                }));
            }
        }
    }
    plans.retain(|(_, plan)| options.selects(&plan.name));
    // This order spreads the load over the servers, and begins with the late exchanges, whose cases take longest.
    plans.sort_by_key(|(index, _)| std::cmp::Reverse(*index));
    Ok(plans.into_iter().map(|(_, plan)| plan).step_by(options.every.get()).collect())
}

fn run_case(plan: &Plan<'_>, options: &Options) -> io::Result<(Outcome, Vec<Exchange>)> {
    let mut case = Case::new(&options.command, plan.server, plan.target.clone())?;
    if let Err(error) = (plan.scenario.run)(&mut case) {
        case.verdict.findings.push(error.to_string());
    }
    let (trace, verdict) = (case.trace.lock(), &case.verdict);
    let findings = verdict.findings.join("; ");
    let (outcome, word, detail) = match verdict.known_cause(&plan.name).filter(|_| trace.has_fired) {
        Some(cause) => (Outcome::KnownFailure, "known", cause),
        None if !verdict.findings.is_empty() => (Outcome::Failed, "FAILED", findings.as_str()),
        None if plan.target.is_some() && !trace.has_fired => (Outcome::NotFired, "void", "the break never fired"),
        None if verdict.has_reported_leftover => (Outcome::Leftover, "ok", "left the lock held, and said so"),
        None => (Outcome::Passed, "ok", "passed"),
    };
    if options.verbose || outcome == Outcome::Failed {
        println!("{word} {}: {detail}\n{}", plan.name, trace.text);
    } else if outcome == Outcome::KnownFailure {
        println!("{word} {}: {detail}", plan.name);
    }
    Ok((outcome, trace.exchanges.clone()))
}

fn report(backends: &[&Backend], plans: &[Plan<'_>], outcomes: &[Outcome]) -> io::Result<()> {
    println!("backend          cases  left held  known failures  FAILED  never fired");
    for Backend { name, .. } in backends {
        let own = || plans.iter().zip(outcomes).filter(|(plan, _)| plan.server.backend.name == *name);
        let [left, known, failed, void] =
            [Outcome::Leftover, Outcome::KnownFailure, Outcome::Failed, Outcome::NotFired]
                .map(|wanted| own().filter(|(_, outcome)| **outcome == wanted).count());
        let cases = own().count() - void;
        println!("{name:15} {cases:6} {left:10} {known:15} {failed:7} {void:12}");
    }
    match outcomes.iter().filter(|outcome| **outcome == Outcome::Failed).count() {
        0 if outcomes.iter().all(|outcome| *outcome == Outcome::NotFired) => {
            Err(io::Error::other("no break fired; `--list` shows the cases"))
        }
        0 => Ok(()),
        failed => Err(io::Error::other(format!("{failed} cases failed; repeat one with `cargo xtask sweep NAME`"))),
    }
}
