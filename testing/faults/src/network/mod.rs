//! Runs the command without a proxy, on a network that drops packets and has name servers.
//!
//! | module | contents |
//! |---|---|
//! | `namespace` | the network namespace, and the outages of its links |
//! | `dns` | the name server |
//! | `machine` | a client's link, resolver and processes |
//! | `outages` | the cases with an outage during a job |
//! | `names` | the cases with a lookup that is slow or out of date |

mod dns;
mod machine;
mod names;
mod namespace;
mod outages;

use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::backends::{self, Fault, Servers};
use machine::{Machine, Network};
use namespace::Outage::{Dropped, Silent};

#[derive(Args)]
#[command(next_help_heading = "A real network")]
pub(crate) struct NetworkOptions {
    /// Run the command in a network namespace instead, with dropped packets and faults of DNS. Needs root.
    #[arg(long, group = "of_command", conflicts_with_all = ["fault", "quick", "jobs"])]
    pub(crate) network: bool,
    /// The cases to run (default: all that apply).
    #[arg(long, requires = "network", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(all_cases().map(|case| case.name)))]
    case: Vec<String>,
    /// This process already has its namespace.
    #[arg(long, requires = "network", hide = true)]
    in_namespace: bool,
}

struct Backend {
    name: &'static str,
    /// The default lease, or two default heartbeats, in seconds.
    loss_limit: u64,
    /// The URL option that raises that limit to a minute.
    long_setting: &'static str,
}

const BACKENDS: &[Backend] = &[
    Backend { name: "redis", loss_limit: 30, long_setting: "lease=60s" },
    Backend { name: "quorum", loss_limit: 30, long_setting: "lease=60s" },
    Backend { name: "postgres", loss_limit: 10, long_setting: "heartbeat=30s" },
    Backend { name: "mariadb", loss_limit: 10, long_setting: "heartbeat=30s" },
    Backend { name: "postgres-lease", loss_limit: 30, long_setting: "lease=60s" },
    Backend { name: "mariadb-lease", loss_limit: 30, long_setting: "lease=60s" },
    Backend { name: "etcd", loss_limit: 15, long_setting: "lease=60s" },
    Backend { name: "zookeeper", loss_limit: 10, long_setting: "session-timeout=60s" },
];

/// The backends that a case applies to.
enum Scope {
    Only(&'static [&'static str]),
    Except(&'static [&'static str]),
}

const ALL: Scope = Scope::Except(&[]);
const SESSIONS: Scope = Scope::Only(&["postgres", "mariadb"]);
const LEASES: Scope = Scope::Except(&["postgres", "mariadb"]);
/// ZooKeeper gives a lookup no time of its own.
const SLOW_LOOKUPS: Scope = Scope::Except(&["zookeeper"]);

struct Case {
    name: &'static str,
    scope: Scope,
    /// Returns what it has observed.
    run: fn(&Target<'_>) -> Result<String>,
}

impl Case {
    const fn new(name: &'static str, scope: Scope, run: fn(&Target<'_>) -> Result<String>) -> Self {
        Self { name, scope, run }
    }

    fn applies_to(&self, backend: &Backend) -> bool {
        match self.scope {
            Scope::Only(names) => names.contains(&backend.name),
            Scope::Except(names) => !names.contains(&backend.name),
        }
    }
}

/// These run one after another, so that the many jobs of the outages don't delay the cases that bound a time.
const GROUPS: &[(&str, &[Case])] = &[
    ("Losses and lookups", CHECKS),
    ("Outages that must end no job", OUTAGES),
    ("The longest outage that `run` survives by default", MEASUREMENTS),
];

fn all_cases() -> impl Iterator<Item = &'static Case> {
    GROUPS.iter().flat_map(|(_, cases)| *cases)
}

/// The jobs must survive each of these: the short outages with default settings, and those of 20 s with the manual's.
/// Sessions without a proxy must also survive the long drop with `heartbeat=30s`.
const OUTAGES: &[Case] = &[
    Case::new("short-drop", SESSIONS, |target| outages::survives(target, Dropped, 6)),
    Case::new("short-silence", Scope::Only(&["redis"]), |target| outages::survives(target, Silent, 12)),
    Case::new("long-drop", ALL, |target| outages::setting_survives_20_seconds(target, Dropped)),
    Case::new("long-silence", LEASES, |target| outages::setting_survives_20_seconds(target, Silent)),
];

const CHECKS: &[Case] = &[
    // In an endless drop, the job gets TERM within two heartbeats.
    Case::new("loss", SESSIONS, outages::loss_is_reported_within_two_heartbeats),
    // With `heartbeat=30s`, it gets TERM before the next one starts.
    Case::new("long-heartbeat", Scope::Only(&["postgres"]), outages::long_heartbeat_gives_no_second_holder),
    // After an endless drop, `run` names `release --force`.
    Case::new("stranded-lock", Scope::Only(&["mariadb"]), outages::stranded_lock_is_reported),
    // `run` and a new `cron` connect if the first of two name servers is down, or if the only one takes 6 s.
    Case::new("second-dns", SLOW_LOOKUPS, names::second_name_server_is_enough),
    Case::new("late-dns", SLOW_LOOKUPS, names::late_answer_is_enough),
    // If the only name server is down, the error names DNS.
    Case::new("dead-dns", SLOW_LOOKUPS, names::dead_resolver_is_named),
    // In a silence from the start, `run` gives up after 5 s, or after 8 s on three members of etcd.
    Case::new("silent-server", SLOW_LOOKUPS, names::silent_server_gets_no_extra_time),
    // One of two machines finds the read-only old primary for 5 s. No due time runs twice, and that machine moves on.
    Case::new("switchover-cron", Scope::Only(&["postgres"]), names::postgres_switchover_repeats_no_tick),
    // The name leads to the read-only old primary for 5 s. `run --retry-unreachable` and `elect --observe` go on.
    Case::new("switchover-wait", Scope::Only(&["mariadb"]), names::mariadb_switchover_ends_no_wait),
];

const MEASUREMENTS: &[Case] = &[
    Case::new("longest-drop", ALL, |target| outages::longest(target, Dropped)),
    Case::new("longest-silence", LEASES, |target| outages::longest(target, Silent)),
];

/// A backend whose servers are running. Its cases share them.
struct Target<'a> {
    network: &'a Network,
    backend: &'static Backend,
    url: String,
}

impl Target<'_> {
    fn machine(&self) -> Result<Machine<'_>> {
        self.network.machine(&self.url)
    }

    fn url_with(&self, option: &str) -> String {
        format!("{}{}{option}", self.url, if self.url.contains('?') { '&' } else { '?' })
    }
}

pub(crate) fn run(options: &NetworkOptions, names: &[String], program: PathBuf) -> Result<()> {
    let known = Vec::from_iter(BACKENDS.iter().map(|backend| backend.name));
    for name in names {
        ensure!(known.contains(&name.as_str()), "--network runs on {}, and not on {name}", known.join(", "));
    }
    let is_selected = |case: &Case, backend: &Backend| {
        case.applies_to(backend) && selects(&options.case, case.name) && selects(names, backend.name)
    };
    let has_case = |backend: &&Backend| all_cases().any(|case| is_selected(case, backend));
    let backends = Vec::from_iter(BACKENDS.iter().filter(has_case));
    ensure!(!backends.is_empty(), "none of these cases applies to these backends");
    if !options.in_namespace {
        return namespace::enter();
    }

    // The name servers and the silent connections stay open until the end.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let network = &Network::set_up(program)?;
    let servers = backends.iter().copied().map(start_servers).collect::<Result<Vec<_>>>()?;
    let urls = servers.iter().map(|servers| servers.url.clone());
    let targets = Vec::from_iter(backends.into_iter().zip(urls).map(|(backend, url)| Target { network, backend, url }));

    let mut failed = 0;
    for (title, cases) in GROUPS {
        let cells = cases.iter().flat_map(|case| targets.iter().map(move |target| (case, target)));
        let cells = Vec::from_iter(cells.filter(|(case, target)| is_selected(case, target.backend)));
        if !cells.is_empty() {
            println!("{title}:");
            failed += run_cells(&cells);
        }
    }
    ensure!(failed == 0, "{failed} of the cases failed");
    println!("all cases passed");
    Ok(())
}

/// An empty list selects everything.
fn selects(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|selected| selected == name)
}

fn start_servers(backend: &Backend) -> Result<Servers> {
    let entry = backends::BACKENDS.iter().find(|entry| entry.name == backend.name).context("unknown backend")?;
    (entry.start)(Fault::Cut).with_context(|| format!("can't start {}", backend.name))
}

/// Prints a row for each cell, and returns how many have failed.
fn run_cells(cells: &[(&Case, &Target<'_>)]) -> usize {
    let results = side_by_side(cells, |(case, target)| (case.run)(target));
    for ((case, target), result) in cells.iter().zip(&results) {
        let text = result.as_ref().map_or_else(|error| format!("FAILED: {error:#}"), String::clone);
        println!("  {:<16} {:<15} {}", case.name, target.backend.name, text.trim_end().replace('\n', "\n      "));
    }
    results.iter().filter(|result| result.is_err()).count()
}

fn side_by_side<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a case doesn't panic")).collect()
    })
}
