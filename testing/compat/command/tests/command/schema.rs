//! Checks JSON against the tables of `json.md`: every field is there with one of its types, and more fields may come.

use std::sync::LazyLock;

use serde_json::Value;

use crate::page::{self, Table};

static TABLES: LazyLock<Vec<Table>> = LazyLock::new(|| page::tables(include_str!("documented/json.md")));

/// Asserts that a document has the type `kind`, which is a table's heading or a type in a table.
#[track_caller]
pub fn assert_type(kind: &str, value: &Value) {
    if let Err(error) = check(kind, Some(value)) {
        panic!("{error}, in {value:#}");
    }
}

/// Reads a document and asserts its type.
#[track_caller]
pub fn document(kind: &str, text: &str) -> Value {
    let value = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    assert_type(kind, &value);
    value
}

/// Reads events, one a line, and asserts the type of each.
#[track_caller]
pub fn events(text: &str) -> Vec<Value> {
    let events: Vec<Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect();
    for event in &events {
        let kind = event["event"].as_str().expect("an event has a name");
        // Later releases may have more events.
        if TABLES.iter().any(|table| is_of_event(table, kind)) {
            assert_type(&format!("event `{kind}`"), event);
        }
    }
    events
}

fn is_of_event(table: &Table, kind: &str) -> bool {
    table.heading == format!("event `{kind}`")
}

fn check(kind: &str, value: Option<&Value>) -> Result<(), String> {
    let results: Vec<_> = kind.split(" or ").map(|one| check_one(one, value)).collect();
    if results.iter().any(Result::is_ok) { Ok(()) } else { results.into_iter().next().unwrap_or(Ok(())) }
}

fn check_one(kind: &str, value: Option<&Value>) -> Result<(), String> {
    let Some(value) = value else {
        return if kind == "absent" { Ok(()) } else { Err(format!("no {kind}")) };
    };
    let is_right = match kind {
        "null" => value.is_null(),
        "string" => value.is_string(),
        "boolean" => value.is_boolean(),
        "number" => value.is_number(),
        "integer" => value.is_u64() || value.is_i64(),
        "absent" => false,
        _ => match kind.strip_prefix("array of ") {
            Some(item) => {
                let items = value.as_array().ok_or_else(|| format!("{value} is not an {kind}"))?;
                return items.iter().try_for_each(|value| check(item, Some(value)));
            }
            None => return check_fields(kind, value),
        },
    };
    if is_right { Ok(()) } else { Err(format!("{value} is not of the type {kind}")) }
}

fn check_fields(kind: &str, value: &Value) -> Result<(), String> {
    let table = TABLES.iter().find(|table| table.heading == kind).unwrap_or_else(|| panic!("json.md has no {kind:?}"));
    let fields = value.as_object().ok_or_else(|| format!("{value} is not an object ({kind})"))?;
    table.rows.iter().try_for_each(|row| {
        let name = page::code(&row[0])[0];
        check(&row[1], fields.get(name)).map_err(|error| format!("{kind}.{name}: {error}"))
    })
}

#[test]
fn missing_and_different_fields_are_found() {
    let lock = |text: &str| check("lock", Some(&serde_json::from_str(text).unwrap()));
    let good = r#"{"name":null,"physical":"x","held":true,"holders":[],"waiters":1,"token":null,"new":0}"#;
    assert_eq!(lock(good), Ok(()));
    for (from, to) in [
        (r#""held":true,"#, ""),
        ("true", "1"),
        ("null,\"physical", "7,\"physical"),
        ("[]", "null"),
        ("[]", r#"[{"owner":"x"}]"#),
        (":1,", ":1.5,"),
    ] {
        let bad = good.replacen(from, to, 1);
        assert_ne!(bad, good);
        assert!(lock(&bad).is_err(), "{bad}");
    }
}

#[test]
fn an_absent_field_may_be_absent_and_not_null() {
    let exit = |signal: &str| {
        let text = format!(r#"{{"event":"exit","name":"x","source":"child","code":0{signal}}}"#);
        check("event `exit`", Some(&serde_json::from_str(&text).unwrap()))
    };
    assert!(exit("").is_ok() && exit(r#","signal":9"#).is_ok());
    assert!(exit(r#","signal":null"#).is_err());
}
