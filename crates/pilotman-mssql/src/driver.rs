//! The interface that this crate needs from a database driver. It is small, so that the driver can be replaced.

use std::future::Future;

use pilotman_core::backend::BoxFuture;
use pilotman_session::Stop;

use crate::failure::Failure;

/// A parameter of a statement, or a cell of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Null,
    /// An `int`.
    Int(i32),
    /// A `bigint`. All received numbers have this type.
    BigInt(i64),
    Text(String),
}

impl Value {
    pub(crate) fn number(&self) -> Option<i64> {
        match self {
            Self::Int(number) => Some(i64::from(*number)),
            Self::BigInt(number) => Some(*number),
            _ => None,
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// A row of a result.
pub(crate) type Row = Vec<Value>;

/// The arguments of a procedure, with their names.
pub(crate) type Arguments<'a> = &'a [(&'static str, Value)];

/// A connection that is logged in. Don't use it after a [`Failure`] that [ends the session](Failure::ends_session), or
/// after dropping the future of an unfinished call. Only the future of [`Client::rows_until`] is safe to drop.
pub(crate) trait Client: Send + 'static {
    /// Calls a procedure, and returns its status.
    fn call(
        &mut self,
        procedure: &'static str,
        arguments: Arguments<'_>,
    ) -> impl Future<Output = Result<i32, Failure>> + Send;

    /// Runs a batch that may block for a long time. Returns `None` if `stop` is requested before the reply begins, or
    /// if the server sends a part of the reply while the batch still runs. After `None`, call [`Self::cancel`].
    fn rows_until(
        &mut self,
        sql: &str,
        stop: &mut Stop,
    ) -> impl Future<Output = Result<Option<Vec<Row>>, Failure>> + Send;

    /// Cancels the batch for which [`Self::rows_until`] returned `None`, and reads the whole response.
    fn cancel(&mut self) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Runs a statement, and returns its rows.
    fn rows(&mut self, sql: &str, parameters: &[Value]) -> impl Future<Output = Result<Vec<Row>, Failure>> + Send;

    /// Completes when the connection has ended.
    fn closed(&self) -> BoxFuture<'static, ()>;

    /// Closes the connection.
    fn end(self) -> impl Future<Output = ()> + Send;
}
