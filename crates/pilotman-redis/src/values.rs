//! Converts the arguments and replies of scripts.

use std::time::Duration;

use arrayvec::ArrayString;
use redis::Value;

/// Returns the duration in whole milliseconds, but at least 1.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// The digits of a `u64`.
pub(crate) type Decimal = ArrayString<20>;

/// Equals `number.to_string()`, without an allocation.
pub(crate) fn decimal(number: u64) -> Decimal {
    let mut digits = Decimal::new();
    digits.push_str(itoa::Buffer::new().format(number));
    digits
}

/// Parses an integer reply or a decimal string.
pub(crate) fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        Value::BulkString(digits) => std::str::from_utf8(digits).ok()?.parse().ok(),
        Value::SimpleString(digits) => digits.parse().ok(),
        _ => None,
    }
}

pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}
