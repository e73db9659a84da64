//! Tests that the first release and the current build report a failed renewal in the same way.

use std::collections::BTreeMap;

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;
use serde_json::Value;

use crate::command::{Running, releases};

#[test]
fn frozen_server_puts_holds_at_risk() {
    if is_skipped("redis") {
        return;
    }
    let mut server = Node::start(&[]).unwrap();
    // Long enough for a busy machine to see the report before the lease expires.
    let url = format!("{}?lease=12s", server.url());
    let [released, today] = releases();
    let mut holders = [released.hold(&url, &["--json", "released"]), today.hold(&url, &["--json", "today"])];
    server.freeze().unwrap();
    let [released, today] = holders.each_mut().map(at_risk_event);
    for (field, value) in &released {
        let now = today.get(field).unwrap_or_else(|| panic!("at-risk has lost {field}: {today:?}"));
        assert_eq!(value.is_number(), now.is_number(), "{field} of {released:?} and {today:?}");
        assert_eq!(value.is_string(), now.is_string(), "{field} of {released:?} and {today:?}");
    }
    assert!(released["remaining_ms"].is_number(), "{released:?}");
    server.thaw().unwrap();
    for holder in holders {
        holder.wait().expect(0);
    }
}

/// Waits for the event `at-risk`, and returns its fields.
fn at_risk_event(holder: &mut Running) -> BTreeMap<String, Value> {
    let find = |events: &str| events.lines().find(|event| event.contains("\"at-risk\"")).map(str::to_owned);
    holder.wait_for("the report", |_, events| find(events).is_some());
    serde_json::from_str(&find(&holder.stderr()).unwrap()).unwrap()
}
