//! Checks that two pilotman versions interoperate on one backend.

use std::fs;
use std::thread;

use serde_json::Value;

use crate::command::{Version, both_versions};
use crate::{cron, jobs, records, schedules, ticks, tokens};

/// The capabilities of a backend, as the released version reports them.
struct Capabilities(Value);

impl Capabilities {
    fn for_backend(kind: &str, version: &Version) -> Self {
        let all = version.json("memory://", &["backends", "--json"]);
        let found = all.as_array().unwrap().iter().find(|backend| backend["kind"] == kind);
        Self(found.unwrap_or_else(|| panic!("no backend {kind}"))["capabilities"].clone())
    }

    fn has(&self, capability: &str) -> bool {
        self.0[capability] == true
    }

    /// Returns a `--lease` option for a short lease, if the backend has leases.
    fn short_lease(&self) -> Option<String> {
        const SHORT_MS: f64 = 6_000.0;
        let bounds = &self.0["lease_ms"];
        let (min, max) = (bounds["min"].as_f64()?, bounds["max"].as_f64()?);
        Some(format!("--lease={}ms", SHORT_MS.clamp(min, max)))
    }
}

/// The inspection commands that a server supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InspectionSupport {
    All,
    /// `status` and `jobs`, but not `list`.
    OneLockAndJobs,
    /// `status`, but no listing.
    OneLock,
}

fn name(what: &str) -> String {
    format!("released-{}-{what}", std::process::id())
}

/// Runs all checks on a backend, with each version in turn as the holder.
pub(crate) fn check(kind: &str, url: &str, inspection: InspectionSupport) {
    let [released, current] = both_versions();
    let capabilities = Capabilities::for_backend(kind, &released);
    for (first, second) in [(&released, &current), (&current, &released)] {
        eprintln!("the {} version holds the lock, and the {} version waits", first.name, second.name);
        check_hand_off(first, second, url, &[&name("mutex")], &[&name("mutex")]);
        nested_call_is_refused(first, second, url, &name("nested"));
        if capabilities.has("rw_lock") {
            readers_share(first, second, url, &name("rw"));
            check_hand_off(first, second, url, &["-x", &name("rw")], &["-s", &name("rw")]);
            check_hand_off(first, second, url, &["-s", &name("rw")], &["-x", &name("rw")]);
        }
        if capabilities.has("semaphore") {
            permits_are_counted_together(first, second, url, &name("semaphore"));
        }
        if capabilities.has("records") {
            // A record outlives its lock, so each direction needs its own names.
            let name = |what: &str| name(&format!("{what}-of-{}", first.name));
            records::check(first, second, url, &name("record"));
            ticks::check(first, second, url, &name("tick"));
            ticks::check_shared_attempts(first, second, url, &name("attempts"));
            schedules::check_shared(first, second, url, &name("schedule"));
            cron::check(first, second, url, &name("cron"));
        }
        if kind == "file" {
            ticks::check_crash(first, second, url, &name(&format!("crash-of-{}", first.name)));
        }
        let supports_list = capabilities.has("list") && inspection == InspectionSupport::All;
        status_shows_the_hold(first, second, url, &name("status"), supports_list);
        if capabilities.has("force_release") {
            forced_release_breaks_the_hold(first, second, url, &name("forced"), capabilities.short_lease());
        }
        if capabilities.has("detach") {
            jobs::check_lease_id(first, second, url, &name("lease-id"));
            jobs::check_renewal(first, second, url, &name("renewal"));
        }
    }
    jobs::check_long_lease(url, &name("lease"), capabilities.has("detach"));
    if capabilities.has("records") {
        jobs::check_records(url, &name("ticks"), inspection != InspectionSupport::OneLock);
        schedules::check(url, &name("schedule"));
        ticks::check_attempts(url, &name("attempts"));
        ticks::check_details(url, &name("details"));
        ticks::check_pages(url, &name("pages"));
    }
    no_update_is_lost([&released, &current], url, &name("counter"));
    tokens::assert_rising(&tokens::collect_alternating([&released, &current], url, &[&name("token")], || ()));
    if capabilities.has("rw_lock") {
        let writer = name("token-of-writer");
        tokens::assert_rising(&tokens::collect_alternating([&released, &current], url, &["-x", &writer], || ()));
    }
}

/// Checks that `second` is blocked while `first` holds the lock, and acquires it afterwards. `held` and `request` are
/// the arguments that select the lock for `first` and for `second`.
fn check_hand_off(first: &Version, second: &Version, url: &str, held: &[&str], request: &[&str]) {
    let holder = first.hold(url, held);
    let is_excluded = !second.acquires(url, request);
    assert!(is_excluded, "the {} command holds {held:?}, and the {} one acquires {request:?}", first.name, second.name);
    let mut waiter = second.start(url, &[&["run", "--json"], request, &["--", "echo", "next"]].concat());
    waiter.wait_for("the wait", |_, events| events.contains("\"waiting\""));
    holder.wait().expect(0);
    assert_eq!(waiter.wait().expect(0), "next\n");
}

fn readers_share(first: &Version, second: &Version, url: &str, name: &str) {
    let reader = first.hold(url, &["-s", name]);
    assert!(second.acquires(url, &["-s", name]), "the {} version could not get a second read lock", second.name);
    reader.wait().expect(0);
}

fn permits_are_counted_together(first: &Version, second: &Version, url: &str, name: &str) {
    let lock = ["--permits", "2", name];
    let holders = [first.hold(url, &lock), second.hold(url, &lock)];
    assert!(!first.acquires(url, &lock) && !second.acquires(url, &lock), "a third permit was granted");
    let mut waiter = second.start(url, &[&["run", "--json"], &lock[..], &["--", "true"]].concat());
    waiter.wait_for("the wait", |_, events| events.contains("\"waiting\""));
    let [first_holder, second_holder] = holders;
    first_holder.wait().expect(0);
    waiter.wait().expect(0);
    second_holder.wait().expect(0);
}

fn status_shows_the_hold(first: &Version, second: &Version, url: &str, name: &str, supports_list: bool) {
    let holder = first.hold(url, &[name]);
    let [own, other] = [first, second].map(|version| version.json(url, &["status", "--json", name]));
    assert_eq!((&other["held"], other["holders"].as_array().unwrap().len()), (&true.into(), 1), "{other}");
    for field in ["physical", "token"] {
        assert_eq!(own[field], other[field], "{field} of {own} and {other}");
    }
    // On other backends, the description of a holder can have its age.
    let has_fixed_owner = ["file:", "os:", "redis:", "redlock:"].iter().any(|kind| url.starts_with(kind));
    for field in ["primitive", "token"].into_iter().chain(has_fixed_owner.then_some("owner")) {
        assert_eq!(own["holders"][0][field], other["holders"][0][field], "{field} of {own} and {other}");
    }
    if supports_list {
        let list = second.json(url, &["list", "--held", "--json"]);
        let is_listed = list.as_array().unwrap().iter().any(|lock| lock["physical"] == own["physical"]);
        assert!(is_listed, "{} is not in {list}", own["physical"]);
    }
    holder.wait().expect(0);
}

/// `lease` is the `--lease` option for a short lease, because some holders notice the loss only at their next renewal.
fn forced_release_breaks_the_hold(first: &Version, second: &Version, url: &str, name: &str, lease: Option<String>) {
    let options: Vec<&str> = lease.iter().map(String::as_str).chain([name]).collect();
    let holder = first.hold(url, &options);
    second.run(url, &["release", "--force", "--yes", name]).expect(0);
    second.run(url, &["run", name, "--", "true"]).expect(0);
    holder.wait_with_stdin_open().expect(76);
}

/// Lets processes of both versions increment a number in a file. Overlapping holds would lose updates.
fn no_update_is_lost(versions: [&Version; 2], url: &str, name: &str) {
    const PROCESSES: usize = 2;
    const ROUNDS: usize = 5;
    let directory = tempfile::tempdir().unwrap();
    let counter = directory.path().join("counter");
    fs::write(&counter, "0\n").unwrap();
    let add = format!("read n <'{0}'; sleep 0.01; echo $((n + 1)) >'{0}'", counter.display());
    thread::scope(|scope| {
        for version in versions.iter().flat_map(|version| [version; PROCESSES]) {
            scope.spawn(|| {
                for _ in 0..ROUNDS {
                    version.run(url, &["run", name, "--", "sh", "-c", &add]).expect(0);
                }
            });
        }
    });
    let count = fs::read_to_string(&counter).unwrap();
    assert_eq!(count.trim(), (versions.len() * PROCESSES * ROUNDS).to_string(), "two processes held the lock at once");
}

/// A call of `inner` inside a job of `outer` recognizes that job's lock.
fn nested_call_is_refused(outer: &Version, inner: &Version, url: &str, name: &str) {
    let program = inner.program.to_str().unwrap();
    let ended = outer.run(url, &["run", name, "--", program, "--backend", url, "run", "-w", "10s", name, "true"]);
    assert!(ended.status == Some(75) && ended.stderr.contains("an outer job holds the lock"), "{ended:?}");
}
