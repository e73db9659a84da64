//! `prune`, the records in `status`, and the event `restarting`.

use crate::command::{Scratch, signal, until};
use crate::schema::{document, events};

#[test]
fn prune_removes_only_old_records() {
    let scratch = Scratch::new();
    let job = || scratch.run(&["run", "--at-least", "1h", "x", "true"]);
    let prune = |age: &str, option: &str| {
        document("`prune --json`", &scratch.run(&["prune", "--json", "--older-than", age, option]).expect(0))
    };
    scratch.run(&["run", "--at-least", "1ms", "x", "true"]).expect(0);
    assert!(prune("90d", "-y")["leftovers"][0].is_null());
    until("the record is listed", || prune("0s", "--dry-run")["leftovers"][0]["name"] == "x");
    job().expect(75);
    assert_eq!(prune("0s", "--yes")["dry_run"], false);
    job().expect(0);
    scratch.run(&["man", "prune"]).expect(0);
}

#[test]
fn status_shows_the_leader_and_the_last_run() {
    let scratch = Scratch::new();
    let printed = scratch.finish(scratch.script("$PILOTMAN elect --value web-1 x -- $PILOTMAN status --json x"));
    assert_eq!(document("lock with records", &printed.expect(0))["leader"]["value"], "web-1");
    scratch.run(&["run", "--at-least", "1h", "--at-most", "10m", "y", "false"]).expect(1);
    let printed = scratch.run(&["status", "--json", "y"]).stdout;
    assert_eq!(document("lock with records", &printed)["last_run"]["succeeded"], false);
}

#[test]
fn restarting_candidate_reports_the_end_of_a_term() {
    let scratch = Scratch::new();
    let candidate = scratch.start(scratch.command(&["elect", "--restart", "--json", "x", "--", "sh", "-c", "exit 4"]));
    until("the end of a term", || candidate.stderr().contains("\"restarting\""));
    signal("TERM", candidate.id());
    let events = events(&candidate.wait().stderr);
    assert!(events.iter().any(|event| event["event"] == "restarting" && event["code"] == 4), "{events:?}");
}
