//! What a release is made to store, and what the current command must make of it.

mod redis;

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use self::redis::{due, lost_start, notes};
use crate::command::{Ended, Version};
use crate::is_at_least;
use crate::places::with_options;

/// The exit status of a run that is refused.
const NOT_ACQUIRED: i32 = 75;
/// The exit status of a request that the backend lacks.
const UNSUPPORTED: i32 = 78;
/// An interval that every frozen run lies in.
const CENTURY: &str = "36500d";
/// Backends clean or hash such a name, so the record has to keep it.
const ODD_NAME: &str = "reports/it's é";
const SCHEDULE: &str = "0 3 * * * UTC";

/// One version of the command, on one backend.
pub(crate) struct Client<'a> {
    pub(crate) version: &'a Version,
    pub(crate) url: String,
}

impl Client<'_> {
    /// Runs the words of `line`, followed by `rest`.
    #[track_caller]
    fn call(&self, line: &str, rest: &[&str]) -> Ended {
        self.version.run(&self.url, &Vec::from_iter(line.split(' ').chain(rest.iter().copied())))
    }

    #[track_caller]
    fn expect(&self, status: i32, line: &str) -> String {
        self.call(line, &[]).expect(status)
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.expect(0, line)).unwrap()
    }

    /// Returns the entry of a job in the list of all jobs.
    #[track_caller]
    fn listed_job(&self, name: &str) -> Value {
        let jobs = self.json("jobs --json");
        let job = jobs.as_array().unwrap().iter().find(|job| job["name"] == name);
        job.unwrap_or_else(|| panic!("{name} is not in {jobs}")).clone()
    }

    /// Returns whether a job with these options ran. It must not fail.
    #[track_caller]
    fn runs(&self, options: &str, name: &str) -> bool {
        self.call(&format!("run {options}"), &[name, "echo", "ran"]).expect(0) == "ran\n"
    }

    /// Removes all that `prune` doesn't spare, if the backend has that.
    #[track_caller]
    fn prune(&self) {
        let pruned = self.call("prune --older-than 0s --yes", &[]);
        assert!(matches!(pruned.status, Some(0 | UNSUPPORTED)), "{pruned:?}");
    }
}

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// Returns the first release that can store this on a backend.
    since: fn(&str) -> Option<&'static str>,
    /// Runs a release, and returns the result that `check` gets.
    pub(crate) store: fn(&Client<'_>) -> Value,
    pub(crate) check: fn(&Client<'_>, &Value),
}

impl Scenario {
    pub(crate) fn is_stored_by(&self, release: &str, backend: &str) -> bool {
        (self.since)(backend).is_some_and(|first| is_at_least(release, first))
    }
}

macro_rules! scenarios {
    ($($name:ident: $since:expr,)*) => {
        pub(crate) const SCENARIOS: &[Scenario] =
            &[$(Scenario { name: stringify!($name), since: $since, store: $name::store, check: $name::check },)*];
    };
}

scenarios! {
    interval: |backend| with_records(backend, "0.1.1"),
    election: |backend| with_records(backend, "0.1.1"),
    dead_waiter: |backend| is_store(backend).then_some("0.1.2"),
    ticks: |backend| with_records(backend, "0.1.3"),
    withdrawn_start: |backend| with_records(backend, "0.1.3"),
    lease_id: |backend| (is_store(backend) || backend.starts_with("redis")).then_some("0.1.3"),
    schedule: |backend| with_records(backend, "0.1.4"),
    attempts: |backend| with_records(backend, "0.1.5"),
    placeholder: |backend| with_records(backend, "0.1.5"),
    crash: |backend| with_records(backend, "0.1.6"),
    lost_start: |backend| (backend == "redis").then_some("0.1.6"),
    details: |backend| with_records(backend, "0.2.0"),
    pages: |backend| with_records(backend, "0.2.0"),
    origins: |backend| (backend == "file").then_some("0.2.0"),
    schemas: |backend| (backend == "postgres").then_some("0.2.0"),
    notes: |backend| backend.ends_with("_cache").then_some("0.2.0"),
    due: |backend| backend.ends_with("_cache").then_some("0.2.0"),
    // The last two, because their checks prune the records.
    spared_interval: |backend| with_records(backend, "0.2.0"),
    tokens: |_| Some("0.1.0"),
}

fn with_records(backend: &str, release: &'static str) -> Option<&'static str> {
    match backend {
        "os" => None,
        "mssql" | "oracle" => Some(release.max("0.1.4")),
        _ => Some(release),
    }
}

fn is_store(backend: &str) -> bool {
    ["azure_store", "kubernetes", "mongodb", "mysql_table", "postgres_table", "s3"].contains(&backend)
}

/// Takes a token of each kind of lock that the backend has, because some have a counter for each.
pub(crate) fn take_tokens(client: &Client<'_>) -> BTreeMap<&'static str, u64> {
    let mut tokens = BTreeMap::new();
    for lock in ["mutex", "-x writer", "--permits 2 permit"] {
        if lock == "mutex" || client.call(&format!("run {lock} -- true"), &[]).status != Some(UNSUPPORTED) {
            tokens.insert(lock, take_token(client, lock));
        }
    }
    tokens
}

fn take_token(client: &Client<'_>, lock: &str) -> u64 {
    client.expect(0, &format!("run --token {lock} -- printenv PILOTMAN_TOKEN")).trim().parse().unwrap()
}

/// Returns the time since 1970.
fn now_in_millis() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64() * 1000.0
}

/// Returns whether a page may have forgotten a tick that ran at this time.
fn may_have_expired(began: &Value) -> bool {
    const LIFETIME_MS: f64 = 100.0 * 86_400_000.0;
    now_in_millis() - began.as_f64().unwrap() >= LIFETIME_MS
}

mod tokens {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        json!(take_tokens(client))
    }

    pub(super) fn check(client: &Client<'_>, stored: &Value) {
        // No counter may go, because the clock is far behind them.
        client.prune();

        for (lock, token) in stored.as_object().unwrap() {
            let next = take_token(client, lock);
            assert!(next > token.as_u64().unwrap(), "{lock}: {next} after {token}");
        }
    }
}

mod interval {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        client.expect(0, "run --label deploy=blue --at-least 1h done -- true");
        client.expect(1, "run --at-least 1h failed -- false");
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        let done = client.listed_job("done");
        assert_eq!(done["state"], "succeeded");
        assert!(done["last_run"]["owner"].as_str().unwrap().ends_with(" deploy=blue"), "{done}");

        client.expect(NOT_ACQUIRED, &format!("run --at-least {CENTURY} --retry-failed done true"));
        client.expect(NOT_ACQUIRED, &format!("run --at-least {CENTURY} failed true"));
        assert!(client.runs(&format!("--at-least {CENTURY} --retry-failed"), "failed"));
    }
}

mod election {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        let token = client.expect(0, "elect --value first leader -- printenv PILOTMAN_TOKEN");
        token.trim().parse::<u64>().unwrap().into()
    }

    pub(super) fn check(client: &Client<'_>, token: &Value) {
        assert_eq!(client.json("status --json leader")["leader"], Value::Null);
        let leader = client.version.hold_with(&client.url, "elect", &["--value", "second", "leader"]);
        let shown = client.json("status --json leader")["leader"].take();
        assert_eq!(shown["value"], "second");
        assert!(shown["token"].as_u64() > token.as_u64(), "{shown} after {token}");
        leader.wait().expect(0);
    }
}

/// The entries of a store outlast their processes: here a reader's, and that of a writer behind it.
mod dead_waiter {
    use super::*;

    /// How long a store keeps a free lock for its first waiter.
    const GRACE: Duration = Duration::from_secs(2);

    pub(super) fn store(client: &Client<'_>) -> Value {
        let reader = client.version.hold(&client.url, &["--lease", "1m", "-s", "awaited"]);
        let writer = client.version.start(&client.url, &["run", "--lease", "24h", "-x", "awaited", "--", "true"]);
        // The writer's entry must be the last write. A later one would date it, and it would expire after a day.
        std::thread::sleep(Duration::from_secs(5));
        assert!(!client.version.acquires(&client.url, &["-s", "awaited"]), "the writer has no entry");
        writer.crash();
        reader.crash();
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        let start = Instant::now();
        assert!(client.runs("-x", "awaited"));
        assert!(start.elapsed() >= GRACE, "the waiter was passed over");
    }
}

mod ticks {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        for (tick, program, status) in [("a", "true", 0), ("b", "false", 1), ("c", "true", 0)] {
            client.call("run --tick", &[tick, ODD_NAME, "--", program]).expect(status);
        }
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        let job = client.listed_job(ODD_NAME);
        assert_eq!(json!([job["state"], job["last_run"]["tick"]]), json!(["succeeded", "c"]));
        assert!(job["last_run"]["duration_ms"].is_number(), "{job}");
        assert!(!client.runs("--tick a", ODD_NAME));

        // The old ticks must also be in the record that the current command writes.
        assert!(client.runs("--tick d", ODD_NAME));
        assert!(!client.runs("--tick a", ODD_NAME) && !client.runs("--tick c", ODD_NAME));
        client.call("run --tick b", &[ODD_NAME, "true"]).expect(NOT_ACQUIRED);
    }
}

/// A program that can't start leaves a record that has the run before it inside.
mod withdrawn_start {
    use std::process::Command;

    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        let directory = tempfile::tempdir().unwrap();
        let broken = directory.path().join("broken");
        // Another process writes the script, because `exec` refuses a file that a child of this one has open.
        let write = ["-c", "echo '#!/no/such/interpreter' >$0; chmod +x $0"];
        assert!(Command::new("sh").args(write).arg(&broken).status().unwrap().success());

        client.expect(0, "run --tick a withdrawn -- true");
        client.call("run --tick b withdrawn --", &[broken.to_str().unwrap()]).expect(127);
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        assert!(!client.runs("--tick a", "withdrawn"));
        assert!(client.runs("--tick b", "withdrawn"));
    }
}

mod lease_id {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        client.expect(0, "acquire --for 7d freeze").trim().into()
    }

    pub(super) fn check(client: &Client<'_>, id: &Value) {
        client.expect(NOT_ACQUIRED, "run -n freeze true");
        client.expect(0, &format!("release --lease-id {} freeze", id.as_str().unwrap()));
        assert!(client.runs("-n", "freeze"));
    }
}

mod schedule {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        client.call("run --schedule", &[SCHEDULE, "retired", "--", "true"]).expect(0);
        client.expect(0, "jobs --forget retired");
        client.call("run --schedule", &[SCHEDULE, "nightly", "--", "printenv", "PILOTMAN_TICK"]).expect(0).trim().into()
    }

    pub(super) fn check(client: &Client<'_>, tick: &Value) {
        let job = client.listed_job("nightly");
        assert_eq!(json!([job["schedule"], job["last_run"]["tick"]]), json!([SCHEDULE, tick]));
        assert!(!client.runs(&format!("--tick {}", tick.as_str().unwrap()), "nightly"));
        assert_eq!(client.json("jobs --json retired")[0]["state"], "retired");
    }
}

/// The last tick and an earlier one store their counts in different forms.
mod attempts {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        for tick in ["a", "a", "b", "b"] {
            client.expect(1, &format!("run --tick {tick} --max-attempts 2 retried -- false"));
        }
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        for tick in ["a", "b"] {
            client.expect(NOT_ACQUIRED, &format!("run --tick {tick} --max-attempts 2 retried true"));
        }
        assert!(client.runs("--tick a --max-attempts 3", "retried"));
    }
}

/// The scheduler of a new job records its first due time. Up to 0.1.11, it writes a record that counts as none.
mod placeholder {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        let crontab = tempfile::NamedTempFile::new().unwrap();
        fs::write(&crontab, "CRON_TZ=UTC\n# pilotman: new\n0 0 29 2 * true\n").unwrap();
        let mut daemon = client.version.start(&client.url, &["cron", "--json", crontab.path().to_str().unwrap()]);
        let is_first_wait = |event: &str| event.contains(r#""event":"info""#) && event.contains(r#""name":"new""#);
        daemon.wait_for("the start of the scheduler", |_, events| events.lines().any(is_first_wait));
        daemon.terminate().expect(0);
        listed_schedule(client).unwrap_or_default()
    }

    fn listed_schedule(client: &Client<'_>) -> Option<Value> {
        let jobs = client.json("jobs --json");
        jobs.as_array().unwrap().iter().find(|job| job["name"] == "new").map(|job| job["schedule"].clone())
    }

    pub(super) fn check(client: &Client<'_>, stored: &Value) {
        assert_eq!(listed_schedule(client).as_ref(), Some(stored).filter(|stored| !stored.is_null()));
        assert!(client.runs(&format!("--at-least {CENTURY}"), "new"));
    }
}

/// The record of a later run has the crashed tick, and its token.
mod crash {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        client.version.hold(&client.url, &["--tick", "a", "crashed"]).crash();
        // A lease can last longer than the tests wait for one command.
        let runs_next = |_| client.call("run -w 30s --tick b crashed -- true", &[]).status == Some(0);
        assert!((0..4).any(runs_next), "the crashed run keeps its lock");
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        let runs = client.json("jobs --json --history crashed");
        assert_eq!(json!([runs[1]["tick"], runs[1]["state"]]), json!(["a", "crashed"]));
        client.expect(NOT_ACQUIRED, "run --tick a crashed true");
        assert!(!client.runs("--tick b", "crashed"));
    }
}

/// Earlier ticks keep their exit status, duration and host.
mod details {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        let mut runs = Vec::new();
        for (tick, status) in [("a", 3), ("b", 0), ("c", 0)] {
            client.call("run --tick", &[tick, "detailed", "--", "sh", "-c", &format!("exit {status}")]).expect(status);
            runs.insert(0, history(client).remove(0));
        }
        runs.into()
    }

    fn history(client: &Client<'_>) -> Vec<Value> {
        let details = |run: &Value| json!([run["tick"], run["exit_status"], run["duration_ms"], run["host"]]);
        client.json("jobs --json --history detailed").as_array().unwrap().iter().map(details).collect()
    }

    pub(super) fn check(client: &Client<'_>, stored: &Value) {
        assert_eq!(json!(history(client)), *stored);

        // They must also be in the record that the current command writes.
        assert!(client.runs("--tick d", "detailed"));
        assert_eq!(json!(history(client)[1..]), *stored);
    }
}

/// Ticks that have left the record are in a page. They expire after 100 days, so `pilotman-core` also pins the text.
mod pages {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        let began = now_in_millis();
        for tick in 0..18 {
            client.expect(0, &format!("run --tick {tick} paged -- true"));
        }
        began.into()
    }

    pub(super) fn check(client: &Client<'_>, began: &Value) {
        assert!(!client.expect(0, "jobs").contains("pilotman"), "a page is listed");
        assert!(!client.runs("--tick 2", "paged"));
        assert!(!client.runs("--tick 0", "paged") || may_have_expired(began));
    }
}

/// The record says whether the user has named a tick, if its form would mislead. Only named ticks go into pages.
mod origins {
    use super::*;

    const LIKE_DUE_TIMES: [&str; 2] = ["2001-01-01T00:00:00Z", "2002-01-01T00:00:00Z"];
    const TICKS_IN_A_RECORD: usize = 16;

    pub(super) fn store(client: &Client<'_>) -> Value {
        let began = now_in_millis();
        assert!(client.runs(&format!("--tick {}", LIKE_DUE_TIMES[0]), "origins"));
        let month = client.expect(0, "run --once-per month origins -- printenv PILOTMAN_TICK");
        assert!(client.runs(&format!("--tick {}", LIKE_DUE_TIMES[1]), "origins"));
        json!({ "began": began, "month": month.trim() })
    }

    pub(super) fn check(client: &Client<'_>, stored: &Value) {
        for tick in 0..TICKS_IN_A_RECORD {
            assert!(client.runs(&format!("--tick {tick}"), "origins"));
        }
        for tick in LIKE_DUE_TIMES {
            assert!(!client.runs(&format!("--tick {tick}"), "origins") || may_have_expired(&stored["began"]), "{tick}");
        }
        assert!(client.runs(&format!("--tick {}", stored["month"].as_str().unwrap()), "origins"));
    }
}

/// The last tick and an earlier one store the schema of their runs in different forms.
mod schemas {
    use super::*;

    fn tenant<'a>(client: &Client<'a>, schema: &str) -> Client<'a> {
        Client { version: client.version, url: with_options(&client.url, &format!("options[search_path]={schema}")) }
    }

    pub(super) fn store(client: &Client<'_>) -> Value {
        for tick in ["a", "b"] {
            assert!(tenant(client, "acme").runs(&format!("--tick {tick}"), "invoices"));
        }
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        for tick in ["a", "b"] {
            assert!(!tenant(client, "acme").runs(&format!("--tick {tick}"), "invoices"));
            let refused = tenant(client, "other").call(&format!("run --tick {tick} invoices true"), &[]);
            assert!(refused.status != Some(0) && refused.stderr.contains("acme"), "{refused:?}");
        }
    }
}

/// The record has the job's interval, for which `prune` spares it.
mod spared_interval {
    use super::*;

    pub(super) fn store(client: &Client<'_>) -> Value {
        assert!(client.runs(&format!("--at-least {CENTURY}"), "spared"));
        Value::Null
    }

    pub(super) fn check(client: &Client<'_>, _: &Value) {
        client.prune();
        client.expect(NOT_ACQUIRED, &format!("run --at-least {CENTURY} spared true"));
    }
}
