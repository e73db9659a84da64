//! Evaluates built-in functions and `@@` variables.

use std::time::{SystemTime, UNIX_EPOCH};

use super::error::{Stop, no_function};
use super::evaluate::Row;
use super::procedures::{no_transaction, principal};
use super::run::Run;
use crate::locks::{Key, Mode, Owner};
use crate::sql::ast::Expression;
use crate::wire::tokens::SqlError;
use crate::wire::types::Value;

impl Run<'_> {
    /// Evaluates the variable `@@name`.
    pub(super) fn global(&mut self, name: &str) -> Result<Value, Stop> {
        let number = |number: i64| Ok(Value::Int(number));
        match name {
            "spid" => number(self.session.id.into()),
            "trancount" => number(self.state.transactions.into()),
            "rowcount" => number(self.row_count.cast_signed()),
            "lock_timeout" => number(self.state.lock_timeout),
            "max_connections" => number(32_767),
            _ => {
                self.server.log_unknown(format!("@@{name}"));
                Err(super::error::no_variable(&format!("@@{name}")).into())
            }
        }
    }

    pub(super) fn function(&mut self, name: &str, arguments: &[Expression], row: &Row<'_>) -> Result<Value, Stop> {
        let unqualified = name.rsplit('.').next().unwrap_or(name).to_uppercase();
        // These functions evaluate their arguments lazily.
        match (unqualified.as_str(), arguments) {
            ("ISNULL", arguments) => {
                for argument in arguments {
                    let value = self.evaluate(argument, row)?;
                    if value != Value::Null {
                        return Ok(value);
                    }
                }
                return Ok(Value::Null);
            }
            // Style 126 formats a time as text. The views already store times as text, so nothing needs converting.
            ("CONVERT", [_, time, Expression::Value(Value::Int(126))]) => return self.evaluate(time, row),
            ("DATEDIFF" | "DATEDIFF_BIG", [Expression::Column(None, part), from, to]) => {
                let (from, to) = (self.evaluate(from, row)?, self.evaluate(to, row)?);
                return match date_diff(part, &from, &to) {
                    Some(Value::Int(number)) if unqualified == "DATEDIFF" && i32::try_from(number).is_err() => {
                        Err(SqlError::new(535, "The datediff function resulted in an overflow.").into())
                    }
                    difference => difference.ok_or_else(|| no_function(name).into()),
                };
            }
            _ => {}
        }
        let mut values = Vec::new();
        for argument in arguments {
            values.push(self.evaluate(argument, row)?);
        }
        if let Some(value) = self.lock_function(&unqualified, &values)? {
            return Ok(value);
        }
        if let Some(value) = self.server_function(&unqualified, &values) {
            return Ok(value);
        }
        if let Some(value) = self.session_function(&unqualified, &values) {
            return Ok(value);
        }
        if let Some(value) = scalar_function(&unqualified, &values) {
            return Ok(value);
        }
        self.server.log_unknown(format!("{name}() with {} arguments", values.len()));
        Err(no_function(name).into())
    }

    fn lock_function(&mut self, name: &str, values: &[Value]) -> Result<Option<Value>, SqlError> {
        match (name, values) {
            ("APPLOCK_MODE", [principal, resource, owner]) => {
                let Some((owner, key)) = self.resolve_lock("APPLOCK_MODE", principal, resource, owner)? else {
                    return Ok(Some(Value::Null));
                };
                let mode = self.server.locks().mode(owner, &key);
                Ok(Some(Value::Text(mode.map_or("NoLock", Mode::name).to_owned())))
            }
            ("APPLOCK_TEST", [principal, resource, mode, owner]) => {
                let Some((owner, key)) = self.resolve_lock("APPLOCK_TEST", principal, resource, owner)? else {
                    return Ok(Some(Value::Null));
                };
                let mode = Mode::requested(&mode.text()).ok_or_else(|| {
                    SqlError::new(1225, "An invalid application lock mode was passed to APPLOCK_TEST.").state(3)
                })?;
                let is_grantable = self.server.locks().would_grant(owner, &key, mode);
                Ok(Some(Value::Int(is_grantable.into())))
            }
            _ => Ok(None),
        }
    }

    /// Returns the owner and key that the arguments name, or `None` if an argument is NULL.
    fn resolve_lock(
        &self,
        function: &str,
        principal_name: &Value,
        resource: &Value,
        owner: &Value,
    ) -> Result<Option<(Owner, Key)>, SqlError> {
        if [principal_name, resource, owner].contains(&&Value::Null) {
            return Ok(None);
        }
        let principal = principal(Some(principal_name))?;
        let key = Key::new(&self.state.database, &principal, &resource.text());
        let session = self.session.id;
        let owner = match owner.text().trim_end().to_lowercase().as_str() {
            "session" => Owner::session(session),
            "transaction" => self.state.transaction_owner(session).ok_or_else(|| no_transaction().state(2))?,
            _ => {
                return Err(SqlError::new(
                    1226,
                    format!("An invalid application lock owner was passed to {function}."),
                ));
            }
        };
        Ok(Some((owner, key)))
    }

    fn session_function(&self, name: &str, values: &[Value]) -> Option<Value> {
        let text = |text: &str| Some(Value::Text(text.to_owned()));
        match (name, values) {
            ("XACT_STATE", []) => Some(Value::Int((self.state.transactions > 0).into())),
            ("SUSER_SNAME", []) => text(&self.session.login),
            ("SCHEMA_NAME", []) => text(self.server.settings().default_schema),
            _ => None,
        }
    }
}

/// Evaluates functions that don't depend on the session.
fn scalar_function(name: &str, values: &[Value]) -> Option<Value> {
    match (name, values) {
        ("SYSUTCDATETIME", []) => Some(now()),
        ("RIGHT" | "LEN", _) if values.contains(&Value::Null) => Some(Value::Null),
        ("RIGHT", [value, length]) => {
            let chars: Vec<char> = value.text().chars().collect();
            let start = chars.len().saturating_sub(usize::try_from(length.to_integer()).unwrap_or(0));
            Some(Value::Text(chars[start..].iter().collect()))
        }
        ("QUOTENAME", [Value::Text(name)]) => Some(Value::Text(format!("[{}]", name.replace(']', "]]")))),
        ("RTRIM", [Value::Text(text)]) => Some(Value::Text(text.trim_end_matches(' ').to_owned())),
        ("LEN", [value]) => value.text().trim_end_matches(' ').encode_utf16().count().try_into().ok().map(Value::Int),
        _ => None,
    }
}

/// Evaluates the supported forms of `DATEDIFF`: days and microseconds since 1970, and milliseconds since midnight.
fn date_diff(part: &str, from: &Value, to: &Value) -> Option<Value> {
    let Value::DateTime(days, ticks) = to else { return None };
    match (part.to_lowercase().as_str(), from) {
        ("day", Value::Text(from)) if from == "19700101" => Some(Value::Int((days - DAYS_BEFORE_1970).into())),
        ("microsecond", Value::Text(from)) if from == "19700101" => {
            Some(Value::Int(i64::from(days - DAYS_BEFORE_1970) * 86_400_000_000 + i64::from(*ticks) * 10_000 / 3))
        }
        ("millisecond", Value::DateTime(from, _)) if from == days => Some(Value::Int(i64::from(*ticks) * 10 / 3)),
        _ => None,
    }
}

fn now() -> Value {
    let (days, ticks) = datetime_parts(SystemTime::now());
    Value::DateTime(days, ticks)
}

/// The number of days from 1900-01-01, the epoch of `datetime`, to the Unix epoch.
const DAYS_BEFORE_1970: i32 = 25_567;

/// Converts a time to `datetime` parts: days since 1900-01-01, and 1/300 s ticks since midnight.
fn datetime_parts(time: SystemTime) -> (i32, u32) {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = since.as_secs();
    let days = i32::try_from(seconds / 86_400).unwrap_or(0) + DAYS_BEFORE_1970;
    let ticks = (seconds % 86_400) * 300 + u64::from(since.subsec_millis()) * 3 / 10;
    (days, u32::try_from(ticks).unwrap_or(0))
}
