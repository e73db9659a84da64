//! The scenarios in which Redis loses or deletes keys.

use std::time::Duration;

use pilotman_testkit::servers::redis;
use serde_json::Value;

use super::{CENTURY, Client, NOT_ACQUIRED, now_in_millis};
use crate::command::until;

/// Connects to each server in the client's URL.
fn servers(client: &Client<'_>) -> Vec<redis::Client> {
    let port = |rest: &str| rest.split([',', '?']).next().unwrap().parse().unwrap();
    client.url.split("127.0.0.1:").skip(1).map(|rest| redis::Client::connect(port(rest)).unwrap()).collect()
}

fn texts(server: &mut redis::Client, command: &[&str]) -> Vec<String> {
    server.call(command).unwrap().items().iter().map(ToString::to_string).collect()
}

/// Takes a lock, and leaves only its note: the holder crashes, and the keys that have an expiry are evicted.
fn leave_note(client: &Client<'_>, lock: &str) {
    let arguments = Vec::from_iter(lock.split(' '));
    client.version.hold(&client.url, &arguments).crash();
    for server in &mut servers(client) {
        for key in texts(server, &["KEYS", &format!("*{}*", arguments.last().unwrap())]) {
            if server.call(&["PTTL", &key]).unwrap().integer() > Some(0) {
                server.call(&["DEL", &key]).unwrap();
            }
        }
    }
}

/// A run whose record is lost in an outage writes a new one, which says how much earlier the run began.
pub(super) mod lost_start {
    use super::*;

    /// A run corrects the age of its record only this precisely.
    const AGE_TOLERANCE_MS: f64 = 2000.0;

    pub(crate) fn store(client: &Client<'_>) -> Value {
        let holder = client.version.hold(&client.url, &["--at-least", "1h", "--tick", "a", "restarted"]);
        let running_at = now_in_millis();
        std::thread::sleep(Duration::from_secs(5));

        let mut server = servers(client).remove(0);
        server.call(&["DEL", "pilotman:record:job:{restarted}"]).unwrap();
        server.call(&["CLIENT", "PAUSE", "5000"]).unwrap();
        holder.wait().expect(0);
        running_at.into()
    }

    pub(crate) fn check(client: &Client<'_>, running_at: &Value) {
        let least_age = now_in_millis() - running_at.as_f64().unwrap() - AGE_TOLERANCE_MS;
        let run = client.json("jobs --json restarted")[0]["last_run"].take();
        assert!(run["ago_ms"].as_f64().unwrap() >= least_age, "{run} began over {least_age} ms ago");
        assert!(!client.runs("--tick a", "restarted"));
    }
}

/// The note of an evicted lock keeps others out. A mutex's note has another form than a reader's.
pub(super) mod notes {
    use super::*;

    /// Each lock, and a request that conflicts with it.
    const LOCKS: [(&str, &str); 2] = [("evicted-mutex", "evicted-mutex"), ("-s evicted-rw", "-x evicted-rw")];

    pub(crate) fn store(client: &Client<'_>) -> Value {
        for (lock, _) in LOCKS {
            leave_note(client, lock);
        }
        Value::Null
    }

    pub(crate) fn check(client: &Client<'_>, _: &Value) {
        for (lock, rival) in LOCKS {
            client.expect(NOT_ACQUIRED, &format!("run -n {rival} true"));
            client.expect(0, &format!("release --force --yes {lock}"));
            client.expect(0, &format!("run -n {rival} true"));
        }
    }
}

/// Records and notes have no expiry, so clients delete them by their entries in `due`.
pub(super) mod due {
    use super::*;

    pub(crate) fn store(client: &Client<'_>) -> Value {
        assert!(client.runs("--at-least 1h", "not-yet-due"));
        assert!(client.runs("--at-least 1h", "overdue-job"));
        leave_note(client, "-s overdue-reader");
        Value::Null
    }

    pub(crate) fn check(client: &Client<'_>, _: &Value) {
        let mut servers = servers(client);
        for server in &mut servers {
            let entries = texts(server, &["ZRANGE", "pilotman:due", "0", "-1"]);
            let overdue = Vec::from_iter(entries.iter().filter(|entry| entry.contains("overdue-")));
            assert_eq!(overdue.len(), 2, "{overdue:?}");
            for entry in overdue {
                let_time_pass(server, entry);
            }
        }
        until("the overdue keys are deleted", || {
            assert!(client.version.acquires(&client.url, &["sweeper"]));
            !servers.iter_mut().any(has_overdue_key)
        });
        client.expect(NOT_ACQUIRED, &format!("run --at-least {CENTURY} not-yet-due true"));
    }

    fn has_overdue_key(server: &mut redis::Client) -> bool {
        // A quorum has a counter for each lock, which expires by itself.
        texts(server, &["KEYS", "*overdue-*"]).iter().any(|key| !key.starts_with("pilotman:quorum:token:"))
    }

    /// Moves the time of an entry into the past, and that of the notes which it names.
    fn let_time_pass(server: &mut redis::Client, entry: &str) {
        if let Some(notes) = entry.strip_prefix("notes ") {
            for holder in texts(server, &["ZRANGE", notes, "0", "-1"]) {
                server.call(&["ZADD", notes, "1", &holder]).unwrap();
            }
        }
        server.call(&["ZADD", "pilotman:due", "1", entry]).unwrap();
    }
}
