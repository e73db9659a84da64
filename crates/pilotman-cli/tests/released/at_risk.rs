//! Tests that a released version and the current build report a failed renewal in the same way.

use std::collections::BTreeMap;

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;
use serde_json::Value;

use crate::command::{Running, both_versions};

#[test]
fn frozen_server_puts_holds_at_risk() {
    if is_skipped("redis") {
        return;
    }
    let mut server = Node::start(&[]).unwrap();
    // The lease is long enough that the `at-risk` event arrives before it expires, even on a busy machine.
    let url = format!("{}?lease=12s", server.url());
    let [released, current_build] = both_versions();
    let mut holders = [released.hold(&url, &["--json", "released"]), current_build.hold(&url, &["--json", "today"])];
    server.freeze().unwrap();
    let [released_event, current_event] = holders.each_mut().map(at_risk_event);
    for (field, value) in &released_event {
        let new_value =
            current_event.get(field).unwrap_or_else(|| panic!("the event no longer has {field}: {current_event:?}"));
        assert_eq!(value.is_number(), new_value.is_number(), "{field} of {released_event:?} and {current_event:?}");
        assert_eq!(value.is_string(), new_value.is_string(), "{field} of {released_event:?} and {current_event:?}");
    }
    assert!(released_event["remaining_ms"].is_number(), "{released_event:?}");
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
