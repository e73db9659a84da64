//! Renders a request as text, for logging and for matching faults.

use std::fmt::Write;

use crate::wire::request::{Body, Call, Parameter, TransactionRequest};
use crate::wire::types::Value;

pub(super) fn request_text(body: &Body) -> String {
    match body {
        Body::Batch(text) => text.clone(),
        Body::Call(call) => call_text(call),
        Body::Transaction(TransactionRequest::Begin) => "TM_BEGIN_XACT".to_owned(),
        Body::Transaction(TransactionRequest::Commit) => "TM_COMMIT_XACT".to_owned(),
        Body::Transaction(TransactionRequest::Rollback) => "TM_ROLLBACK_XACT".to_owned(),
    }
}

fn call_text(call: &Call) -> String {
    let mut text = format!("EXEC {}", call.procedure);
    for (index, Parameter { name, value, out, .. }) in call.parameters.iter().enumerate() {
        text.push_str(if index == 0 { " " } else { ", " });
        if !name.is_empty() {
            text.push_str(name);
            text.push_str(" = ");
        }
        match value {
            Value::Null => text.push_str("NULL"),
            Value::Text(value) => {
                let quoted = value.replace('\'', "''");
                // Writing to a string doesn't fail.
                let _ = write!(text, "N'{quoted}'");
            }
            other => text.push_str(&other.text()),
        }
        text.push_str(if *out { " OUTPUT" } else { "" });
    }
    text
}
