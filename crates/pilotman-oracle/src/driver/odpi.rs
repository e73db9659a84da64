//! The driver that uses Oracle's client library. The library is loaded when the first connection is opened.
//!
//! The workarounds here are for `oracle` 0.6.3.

use std::time::Duration;

use oracle::Connector;
use oracle::sql_type::{OracleType, ToSql};
use pilotman_connect::Source;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use super::{Bind, Call, Connection, Driver, Failure, Value};
use crate::options::Oracle;

/// The maximum length of a bound text, in bytes.
const MAX_TEXT_BYTES: u32 = 4000;
const STATEMENT_CACHE_SIZE: u32 = 40;

/// The driver that uses Oracle's client library.
pub(crate) struct Odpi {
    user: String,
    password: Option<Source<String>>,
    connect_string: String,
}

impl std::fmt::Debug for Odpi {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Odpi")
    }
}

impl Odpi {
    /// Creates the driver. It stores the connect string unparsed, because the client library parses it.
    pub(crate) fn new(oracle: &Oracle) -> Result<Self> {
        if oracle.wallet.is_some() || oracle.wallet_password.is_some() {
            return Err(Error::misconfigured("the wallet options don't apply to the client library")
                .with_advice("set the wallet in sqlnet.ora or in the connect string (MY_WALLET_DIRECTORY)"));
        }
        Ok(Self {
            user: oracle.user.clone().unwrap_or_default(),
            password: oracle.password.clone(),
            connect_string: oracle.connect_string.clone(),
        })
    }
}

impl Driver for Odpi {
    fn name(&self) -> &'static str {
        "odpi"
    }

    fn connect(&self, _: Duration) -> Result<Box<dyn Connection>, Failure> {
        let password = self.password.as_ref().map(Source::read).transpose()?.unwrap_or_default();
        let mut connector = Connector::new(&self.user, &password, &self.connect_string);
        connector.external_auth(self.user.is_empty() && password.is_empty());
        let connection = connector.stmt_cache_size(STATEMENT_CACHE_SIZE).driver_name("pilotman : odpi").connect();
        Ok(Box::new(Session(connection.map_err(|error| map_driver_error(&error))?)))
    }
}

struct Session(oracle::Connection);

impl Session {
    fn set_timeout(&self, limit: Duration) -> Result<(), Failure> {
        self.0.set_call_timeout(Some(limit.max(Duration::from_millis(1)))).map_err(|error| map_driver_error(&error))
    }
}

/// Converts binds to the driver's types.
fn binds(call: &Call) -> Vec<Box<dyn ToSql + '_>> {
    // The driver would bind a text as `NVARCHAR2`, which has room for only 2000 characters, and bypasses an index.
    static TEXT: OracleType = OracleType::Varchar2(MAX_TEXT_BYTES);
    fn convert(bind: &Bind) -> Box<dyn ToSql + '_> {
        match bind {
            Bind::In(Value::Number(number)) => Box::new(*number),
            Bind::In(Value::Text(text)) => Box::new((text, &TEXT)),
            Bind::In(Value::Null) => Box::new(None::<String>),
            Bind::OutNumber => Box::new(OracleType::Int64),
            Bind::OutText => Box::new(TEXT.clone()),
        }
    }
    call.binds.iter().map(|(_, bind)| convert(bind)).collect()
}

fn with_names<'a>(call: &'a Call, binds: &'a [Box<dyn ToSql + 'a>]) -> Vec<(&'a str, &'a dyn ToSql)> {
    call.binds.iter().zip(binds).map(|((name, _), bind)| (&**name, &**bind)).collect()
}

/// Runs a PL/SQL block, and returns its output values.
pub(crate) fn run(connection: &oracle::Connection, call: &Call) -> Result<Vec<Value>, Failure> {
    let to_failure = |error: oracle::Error| map_driver_error(&error);
    let mut statement = connection.statement(&call.text).build().map_err(to_failure)?;
    let binds = binds(call);
    statement.execute_named(&with_names(call, &binds)).map_err(to_failure)?;
    let mut outputs = Vec::new();
    for (name, bind) in &call.binds {
        match bind {
            Bind::In(_) => {}
            Bind::OutNumber => {
                let number: Option<i64> = statement.bind_value(&**name).map_err(to_failure)?;
                outputs.push(number.map_or(Value::Null, Value::Number));
            }
            Bind::OutText => {
                let text: Option<String> = statement.bind_value(&**name).map_err(to_failure)?;
                outputs.push(text.map_or(Value::Null, Value::Text));
            }
        }
    }
    Ok(outputs)
}

impl Connection for Session {
    fn run(&mut self, call: &Call, limit: Duration) -> Result<Vec<Value>, Failure> {
        self.set_timeout(limit)?;
        run(&self.0, call)
    }

    fn query(&mut self, call: &Call, limit: Duration) -> Result<Vec<Vec<Value>>, Failure> {
        self.set_timeout(limit)?;
        let to_failure = |error: oracle::Error| map_driver_error(&error);
        let mut statement = self.0.statement(&call.text).build().map_err(to_failure)?;
        let binds = binds(call);
        let rows = statement.query_named(&with_names(call, &binds)).map_err(to_failure)?;
        let read = |row: oracle::Result<oracle::Row>| {
            let row = row.map_err(to_failure)?;
            let convert = |value: &oracle::SqlValue<'_>| {
                let text: Option<String> = value.get().map_err(to_failure)?;
                let is_number =
                    matches!(value.oracle_type().map_err(to_failure)?, OracleType::Number(..) | OracleType::Int64);
                Ok(match text {
                    None => Value::Null,
                    Some(text) if is_number => text.parse().map_or(Value::Null, Value::Number),
                    Some(text) => Value::Text(text),
                })
            };
            row.sql_values().iter().map(convert).collect()
        };
        rows.map(read).collect()
    }

    fn ping(&mut self, limit: Duration) -> Result<(), Failure> {
        self.set_timeout(limit)?;
        self.0.ping().map_err(|error| map_driver_error(&error))
    }

    fn serial(&self) -> Option<u64> {
        // The client library doesn't provide the session's serial number.
        None
    }

    fn close(self: Box<Self>) {
        if let Err(error) = self.0.close() {
            logs::debug!(error = %map_driver_error(&error), "can't log off a session");
        }
    }

    /// Drops the connection, with a short timeout for any calls that the drop makes.
    fn abort(self: Box<Self>) {
        // Setting the timeout fails only if the connection is already closed.
        let _ = self.set_timeout(Duration::from_millis(250));
    }
}

fn map_driver_error(error: &oracle::Error) -> Failure {
    // The client library is missing, too old, or of an unsupported version.
    const PERMANENT_CODES: [i32; 3] = [1047, 1050, 1072];
    // A call timed out, or the connection was closed, as can happen after a timeout.
    const TIMEOUT_CODES: [i32; 2] = [1067, 1080];
    if let Some(code) = error.oci_code() {
        let message = error.db_error().map(|error| error.message().to_owned()).unwrap_or_default();
        return Failure::server(u32::try_from(code).unwrap_or(0), message);
    }
    match error.dpi_code() {
        Some(code) if TIMEOUT_CODES.contains(&code) => Failure::timed_out(),
        Some(code) if PERMANENT_CODES.contains(&code) => Failure::session_lost(error.to_string()).permanent(),
        _ => Failure::session_lost(error.to_string()),
    }
}
