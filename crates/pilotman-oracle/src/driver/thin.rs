//! Wraps the thin driver, Oracle's pure Rust client. Its calls block and can't be interrupted.
//!
//! This module doesn't use the driver's call timeouts. If one expires in the middle of a response, the driver goes on
//! reading stale data from its buffer, panics, and panics again during cleanup, which aborts the process. Instead,
//! callers enforce the timeout and leave the call running on its thread.
//!
//! The workarounds here are for `oracledb` 26.0.0-beta.5.
//! Upstream has issues for [interrupting a call] and for [the abort].
//!
//! [interrupting a call]: https://github.com/oracle/rust-oracledb/issues/24
//! [the abort]: https://github.com/oracle/rust-oracledb/issues/22

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use oracledb::{
    Cursor, DB_TYPE_CURSOR, DB_TYPE_NUMBER, DB_TYPE_VARCHAR, DbType, ErrorKind, OracleNumber, Row, ToDbValue,
};
use pilotman_connect::Source;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use super::{Bind, Call, Connection, Driver, Failure, Value, connect_string};
use crate::options::Oracle;
use crate::statements;
use crate::worker::catch_panic;

/// The number of statements whose cursors stay open.
const STATEMENT_CACHE_SIZE: usize = 40;

/// Oracle's pure Rust driver.
pub(crate) struct Thin {
    config: oracledb::Config,
    password: Option<Source<String>>,
    wallet_password: Option<Source<String>>,
    /// The number of addresses. The driver tries them in turn, and applies its connect timeout to each, so the time
    /// limit is divided by this number. A single host counts as two, because its name may resolve to several addresses.
    address_count: u32,
}

impl std::fmt::Debug for Thin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Thin")
    }
}

impl Thin {
    /// Parses the options. The only I/O is the lookup of an alias.
    pub(crate) fn new(oracle: &Oracle) -> Result<Self> {
        let config = oracledb::Config::default();
        let config = config.set_program(oracle.program()).map_err(|_| {
            Error::misconfigured("the application name has characters that Oracle's network names don't support")
        })?;
        let mut config = connect_string::apply(&config, &oracle.connect_string, oracle.wallet.is_some())?
            .set_driver_name("pilotman : thin")
            .set_stmtcachesize(STATEMENT_CACHE_SIZE);
        if let Some(user) = &oracle.user {
            config = config.set_user(user);
        }
        if let Some(wallet) = &oracle.wallet {
            config = config.set_wallet_location(wallet.as_str());
        }
        // `Oracle::new` checked the connect string, but an alias resolves to its descriptor only now.
        let descriptor = config.get_connect_descriptor().to_uppercase();
        if descriptor.contains("(SERVER=POOLED)") {
            return Err(crate::options::pooled_server_error());
        }
        if descriptor.contains("(PROTOCOL=TCPS)") {
            // The driver takes no provider, and may panic if the process has none.
            pilotman_connect::install_crypto_provider();
            pilotman_connect::crypto_provider()?;
        }
        let address_count = descriptor.matches("(ADDRESS=").count().clamp(2, 20) as u32;
        Ok(Self {
            config,
            password: oracle.password.clone(),
            wallet_password: oracle.wallet_password.clone(),
            address_count,
        })
    }
}

/// Turns a panic in `connect` into a `Failure`. The driver panics for login methods that it doesn't support.
fn login_panic(panic: &(dyn Any + Send)) -> Failure {
    let panic_text =
        panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    let (message, advice) = match panic_text {
        Some(panic_text) if panic_text.contains("not yet implemented") => (
            "the database requires native network encryption or checksums, which the thin driver doesn't support",
            "check that the port is an Oracle listener; then use TLS (tcps://) or driver=odpi, or set \
             SQLNET.ENCRYPTION_SERVER and SQLNET.CRYPTO_CHECKSUM_SERVER to ACCEPTED at the database",
        ),
        Some(panic_text) if panic_text.contains("on a `None` value") => (
            "the database stores the password of this user only in the format of 11g or older, which the thin driver \
             doesn't support",
            "set the password again while SQLNET.ALLOWED_LOGON_VERSION_SERVER is 12 or more, so that PASSWORD_VERSIONS \
             in DBA_USERS contains 12C; or use Oracle's client library (driver=odpi)",
        ),
        _ => return Failure::session_lost("the driver doesn't understand the database's response"),
    };
    Failure { advice: Some(advice), ..Failure::session_lost(message).permanent() }
}

/// Connects and logs in. If that fails because a host name doesn't resolve, tries the other hosts.
fn connect_to_any_host(config: &oracledb::Config) -> Result<oracledb::Connection, oracledb::Error> {
    oracledb::connect(config.clone()).or_else(|error| {
        let is_io_error = *error.kind() == ErrorKind::StreamOperation;
        let reduced = is_io_error.then(|| connect_string::without_unresolvable_hosts(config)).flatten();
        oracledb::connect(reduced.ok_or(error)?)
    })
}

impl Driver for Thin {
    fn name(&self) -> &'static str {
        "thin"
    }

    fn connect(&self, limit: Duration) -> Result<Box<dyn Connection>, Failure> {
        let mut config = self.config.clone().set_transport_connect_timeout(Some(limit / self.address_count));
        if let Some(password) = &self.password {
            config = config.set_password(&password.read()?);
        }
        if let Some(password) = &self.wallet_password {
            config = config.set_wallet_password(&password.read()?);
        }
        match catch_unwind(AssertUnwindSafe(|| connect_to_any_host(&config))) {
            Ok(connection) => Ok(Box::new(Session(connection.map_err(map_driver_error)?))),
            Err(panic) => Err(login_panic(&*panic)),
        }
    }
}

struct Session(oracledb::Connection);

/// Converts binds to the driver's types.
fn binds(call: &Call) -> Vec<Box<dyn ToDbValue>> {
    let convert = |bind: &Bind| -> Box<dyn ToDbValue> {
        match bind {
            Bind::In(Value::Number(number)) => Box::new(*number),
            Bind::In(Value::Text(text)) => Box::new(text.clone()),
            Bind::In(Value::Null) => Box::new(None::<String>),
            Bind::OutNumber => Box::new(DB_TYPE_NUMBER),
            Bind::OutText => Box::new(DB_TYPE_VARCHAR),
        }
    };
    call.binds.iter().map(|(_, bind)| convert(bind)).collect()
}

fn with_names<'a>(call: &'a Call, binds: &'a [Box<dyn ToDbValue>]) -> Vec<(&'a str, &'a dyn ToDbValue)> {
    call.binds.iter().zip(binds).map(|((name, _), bind)| (&**name, &**bind)).collect()
}

fn value(row: &Row, index: usize, db_type: &DbType) -> Result<Value, Failure> {
    if db_type == DB_TYPE_NUMBER {
        let number: Option<OracleNumber> = row.get(index).map_err(map_driver_error)?;
        // No query of this crate returns fractions.
        let to_integer = |number: OracleNumber| number.to_string().parse().ok();
        return Ok(number.and_then(to_integer).map_or(Value::Null, Value::Number));
    }
    let text: Option<String> = row.get(index).map_err(map_driver_error)?;
    Ok(text.map_or(Value::Null, Value::Text))
}

/// Runs `work` on a statement or cursor, and turns a driver panic into a failure. After such a panic, dropping the
/// statement panics too. A second panic during unwinding would abort the process, so the statement is dropped only
/// after the first panic is caught.
fn catch_driver_panic<S, T>(mut statement: S, work: impl FnOnce(&mut S) -> Result<T, Failure>) -> Result<T, Failure> {
    let result = catch_panic(|| work(&mut statement));
    catch_panic(|| {
        drop(statement);
        result
    })
}

/// Runs a PL/SQL block, and returns its output binds.
fn execute(block: oracledb::StatementBuilder<'_>, binds: &[(&str, &dyn ToDbValue)]) -> Result<Row, Failure> {
    let statement = block.build().map_err(map_driver_error)?;
    catch_driver_panic(statement, |statement| {
        Ok(statement.execute_named(binds).map_err(map_driver_error)?.out_bind_data())
    })
}

/// Runs a PL/SQL block, and returns its output values.
pub(crate) fn run(connection: &oracledb::Connection, call: &Call) -> Result<Vec<Value>, Failure> {
    let block = connection.statement(&call.text).map_err(map_driver_error)?;
    let row = execute(block, &with_names(call, &binds(call)))?;
    let output_types = call.binds.iter().filter_map(|(_, bind)| match bind {
        Bind::In(_) => None,
        Bind::OutNumber => Some(DB_TYPE_NUMBER),
        Bind::OutText => Some(DB_TYPE_VARCHAR),
    });
    output_types.enumerate().map(|(index, db_type)| value(&row, index, db_type)).collect()
}

impl Connection for Session {
    fn run(&mut self, call: &Call, _: Duration) -> Result<Vec<Value>, Failure> {
        run(&self.0, call)
    }

    /// Reads the rows through a `REF CURSOR`. The driver's query functions own their statement and drop it while
    /// unwinding, so a panic in them aborts the process: see [`catch_driver_panic`].
    fn query(&mut self, call: &Call, _: Duration) -> Result<Vec<Vec<Value>>, Failure> {
        let binds = binds(call);
        let mut binds = with_names(call, &binds);
        binds.insert(0, ("cursor", &DB_TYPE_CURSOR));
        let text = statements::open_cursor(call);
        // Oracle's other drivers execute a statement in full whenever it binds a cursor. This one would send only the
        // short form for a statement from its cache.
        let block = self.0.statement(&text).map_err(map_driver_error)?.exclude_from_cache();
        let cursor: Cursor = execute(block, &binds)?.take(0).map_err(map_driver_error)?;
        let read = |row: Result<Row, oracledb::Error>| {
            let row = row.map_err(map_driver_error)?;
            let columns = row.columns();
            (0..columns.len()).map(|index| value(&row, index, columns[index].db_type())).collect()
        };
        catch_driver_panic(cursor, |cursor| cursor.map(read).collect())
    }

    fn ping(&mut self, _: Duration) -> Result<(), Failure> {
        self.0.ping().map_err(map_driver_error)
    }

    fn serial(&self) -> Option<u64> {
        self.0.serial_num().ok().map(|serial| serial as u64)
    }

    fn close(mut self: Box<Self>) {
        if let Err(error) = self.0.close() {
            logs::debug!(error = %map_driver_error(error), "can't log off a session");
        }
    }

    /// Closes the connection instead of just dropping it. If an open connection is dropped, the driver logs off and
    /// waits for the response without a timeout.
    fn abort(self: Box<Self>) {
        self.close();
    }
}

/// Returns whether either side refused the TLS handshake. The driver reports that as an I/O error, and exposes only the
/// text of its cause.
fn is_tls_refusal(text: &str) -> bool {
    ["invalid peer certificate", "peer is incompatible", "received fatal alert"].iter().any(|part| text.contains(part))
        && !text.contains("InternalError")
}

fn map_driver_error(error: oracledb::Error) -> Failure {
    let kind = error.kind();
    let is_permanent = match kind {
        ErrorKind::DbError(error) => {
            return Failure::server(u32::try_from(error.code()).unwrap_or(0), error.message());
        }
        ErrorKind::ListenerRefusedConnection(.., number) => {
            return Failure { code: u32::try_from(*number).ok(), ..Failure::session_lost(error.to_string()) };
        }
        // The driver (26.0.0-beta.5) parses only a bare `(ADDRESS=…)` there.
        ErrorKind::InvalidRedirect(_) => {
            let advice = "the thin driver can't follow this listener's redirect; set driver=odpi";
            return Failure { advice: Some(advice), ..Failure::session_lost(error.to_string()) };
        }
        ErrorKind::CallTimeoutExceeded => return Failure::timed_out(),
        ErrorKind::TlsOperation
        | ErrorKind::PemFileOperation
        | ErrorKind::WalletUnreadable(_)
        | ErrorKind::WalletPrivateKeyInvalid(_)
        | ErrorKind::WalletPasswordMissingOrInvalid(..)
        | ErrorKind::NoCredentials
        | ErrorKind::ServerVersionNotSupported
        | ErrorKind::NotImplemented(_) => true,
        _ => is_tls_refusal(&error.to_string()),
    };
    let failure = Failure::session_lost(error.to_string());
    if is_permanent { failure.permanent() } else { failure }
}
