//! Tests how many round trips the command needs from its start to its exit. `--nocapture` shows the counts.

mod redis;
#[cfg(all(feature = "postgres", feature = "mysql"))]
mod sql;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use std::process::{Command, Stdio};
use std::time::Duration;

use pilotman_testkit::proxy::{Proxy, RoundTrips};

use crate::common::*;

/// The pauses that end a round trip. A stalled server can only add to a count, so a count that is too high is taken
/// again with the next pause.
const PAUSES: [Duration; 3] = [Duration::from_millis(15), Duration::from_millis(80), Duration::from_millis(400)];

/// The most round trips that each call may take.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// `run NAME -- true`
    run: usize,
    /// The same with `--at-least`.
    job: usize,
    /// `run --all` with 50 free names.
    all: usize,
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Run,
    Job,
    /// A job that also has `--skip-if-held`, and so reads its record before the attempt.
    JobReadingFirst,
    All,
}

/// The servers of one backend, each behind a proxy.
struct Servers {
    url: String,
    proxies: Vec<Proxy>,
}

impl Servers {
    /// `url_for` returns the URL with other ports in place of `ports`.
    fn new(ports: &[u16], url_for: impl Fn(&[u16]) -> String) -> Self {
        let proxies: Vec<_> = ports.iter().map(|port| Proxy::in_front_of(*port).unwrap()).collect();
        Self { url: url_for(&proxies.iter().map(Proxy::port).collect::<Vec<_>>()), proxies }
    }

    /// For a URL with one address.
    fn at(url: &str) -> Self {
        let (start, rest) = url.split_once("127.0.0.1:").unwrap();
        let (port, end) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        Self::new(&[port.parse().unwrap()], |ports| format!("{start}127.0.0.1:{}{end}", ports[0]))
    }

    /// Checks each call with names that an earlier call has `used`, and with `new` names. The earlier call has also
    /// created what all names share, such as tables and scripts.
    #[track_caller]
    fn assert_round_trips(&self, used: Bounds, new: Bounds) {
        let mut excess = Vec::new();
        let mut most_for_job = 0;
        for (call, bounds) in [
            (Call::Run, [used.run, new.run]),
            (Call::Job, [used.job, new.job]),
            (Call::JobReadingFirst, [used.job + 1, new.job + 1]),
            (Call::All, [used.all, new.all]),
        ] {
            self.run(call, "used", None);
            for (names, bound) in ["used", "new"].into_iter().zip(bounds) {
                // The read may cost one round trip, even where the bound of a job has room for more.
                let bound = if matches!(call, Call::JobReadingFirst) { bound.min(most_for_job + 1) } else { bound };
                let mut count = usize::MAX;
                for (index, pause) in PAUSES.into_iter().enumerate() {
                    let counter = RoundTrips::new(pause);
                    self.run(call, &if names == "new" { format!("new{index}") } else { names.into() }, Some(&counter));
                    count = count.min(counter.count());
                    // One stall adds one round trip or two. Repeating a far longer chain would only take time.
                    if count <= bound || index > 0 && count > bound + 10 {
                        break;
                    }
                }
                if matches!(call, Call::Job) {
                    most_for_job = most_for_job.max(count);
                }
                let line = format!("{}: {call:?} with {names} names: {count} round trips of {bound}", self.url);
                eprintln!("{line}");
                excess.extend((count > bound).then_some(line));
            }
        }
        assert!(excess.is_empty(), "{excess:#?}");
    }

    fn run(&self, call: Call, names: &str, counter: Option<&RoundTrips>) {
        for proxy in &self.proxies {
            proxy.pass().unwrap();
            counter.inspect(|counter| proxy.count_round_trips(counter));
        }
        let child = self.command(call, names).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        counter.inspect(|counter| counter.wait_for_process(child.id()));
        let output = child.wait_with_output().unwrap();
        assert_eq!((code(&output), out(&output).as_str(), err(&output).as_str()), (0, "ran\n", ""), "{call:?}");
        until("the connections close", || self.proxies.iter().all(|proxy| proxy.open_connections() == 0));
    }

    fn command(&self, call: Call, names: &str) -> Command {
        // Other tests use the same servers.
        let name = format!("trips-{}-{}-{call:?}-{names}", std::process::id(), self.proxies[0].port()).to_lowercase();
        let all: Vec<_> = (0..50).map(|number| format!("{name}-{number}")).collect();
        let options = match call {
            Call::Run => &[name.as_str()][..],
            Call::Job => &["--at-least", "1ms", &name],
            Call::JobReadingFirst => &["--at-least", "1ms", "--skip-if-held", &name],
            Call::All => &["--all", &all.join(",")],
        };
        let mut command = pilotman_command(&[&["run"], options, &["--", "echo", "ran"]].concat());
        command.env("PILOTMAN_BACKEND", &self.url);
        command
    }
}
