//! Implements the driver interface with tiberius.
//!
//! The workarounds here are for `tiberius` 0.13.0.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use pilotman_core::backend::BoxFuture;
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::unstable::logs;
use pilotman_session::Stop;
use tiberius::{ColumnData, Command, CommandItem, Config, Query};
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt};
use tracing::Dispatch;
use tracing::instrument::WithSubscriber;
use tracing::subscriber::NoSubscriber;

use crate::driver::{Arguments, Client, Row, Value};
use crate::failure::{Failure, catch_panic};
use crate::socket::{self, Socket, Traffic};
use crate::transport::Transport;

type Inner = tiberius::Client<Compat<Transport>>;

/// A tiberius client with the state of its connection.
pub(crate) struct Tiberius {
    inner: Inner,
    traffic: Arc<Traffic>,
    stream: Arc<TcpStream>,
    clock: Arc<dyn Clock>,
    /// How long a reply may take once it has begun.
    reply_timeout: Duration,
}

/// Logs in over `transport`. `socket` is the connection underneath it.
pub(crate) async fn log_in(
    config: Config,
    transport: Transport,
    socket: &Socket,
    clock: Arc<dyn Clock>,
    reply_timeout: Duration,
) -> Result<Tiberius, Failure> {
    let traffic = socket.traffic();
    let stream = socket.stream();
    let login = muted(Box::pin(Inner::connect(config, transport.compat_write())));
    Ok(Tiberius { inner: catch_panic(login).await?, traffic, stream, clock, reply_timeout })
}

/// Hides a login's events from the program's subscriber. The transport does TLS, so the driver wrongly warns that the
/// connection is not encrypted.
///
/// A `log` logger still gets that warning. `tracing` passes events to `log` only until any dispatcher is set, even for
/// one poll, so muting the driver would silence the whole program for good.
async fn muted<F: Future>(login: F) -> F::Output {
    if tracing::dispatcher::get_default(Dispatch::is::<NoSubscriber>) {
        login.await
    } else {
        login.with_subscriber(Dispatch::none()).await
    }
}

/// Calls a procedure, and returns its status. A missing status is an error, not 0.
pub(crate) async fn call<S>(
    client: &mut tiberius::Client<S>,
    procedure: &'static str,
    arguments: Arguments<'_>,
) -> tiberius::Result<i32>
where
    S: futures_util::AsyncRead + futures_util::AsyncWrite + Unpin + Send,
{
    let mut command = Command::new(procedure);
    for (name, value) in arguments {
        command.bind_param(*name, Parameter(value));
    }
    let mut items = command.exec(client).await?;
    let mut status = None;
    while let Some(item) = items.try_next().await? {
        if let CommandItem::ReturnStatus(returned) = item {
            status = Some(returned.cast_signed());
        }
    }
    // The lock procedures return 0 or 1 for success, and a negative number for failure.
    status
        .filter(|status| *status <= 1)
        .ok_or_else(|| tiberius::error::Error::Protocol("a procedure returned no valid status".into()))
}

/// Runs a statement, and returns its rows.
pub(crate) async fn rows<S>(
    client: &mut tiberius::Client<S>,
    sql: &str,
    parameters: &[Value],
) -> tiberius::Result<Vec<Row>>
where
    S: futures_util::AsyncRead + futures_util::AsyncWrite + Unpin + Send,
{
    let rows = match parameters {
        [] => client.simple_query(sql).await?.into_results().await?,
        parameters => {
            let mut query = Query::new(sql);
            for value in parameters {
                query.bind(Parameter(value));
            }
            query.query(client).await?.into_results().await?
        }
    };
    Ok(rows.iter().flatten().map(|row| row.cells().map(|(_, cell)| cell_value(cell)).collect()).collect())
}

struct Parameter<'a>(&'a Value);

impl<'a> tiberius::IntoSql<'a> for Parameter<'a> {
    fn into_sql(self) -> ColumnData<'a> {
        match self.0 {
            Value::Null => ColumnData::String(None),
            Value::Int(number) => ColumnData::I32(Some(*number)),
            Value::BigInt(number) => ColumnData::I64(Some(*number)),
            Value::Text(text) => ColumnData::String(Some(text.as_str().into())),
        }
    }
}

fn cell_value(cell: &ColumnData<'_>) -> Value {
    let number = |number: Option<i64>| number.map_or(Value::Null, Value::BigInt);
    match cell {
        ColumnData::U8(value) => number(value.map(Into::into)),
        ColumnData::I16(value) => number(value.map(Into::into)),
        ColumnData::I32(value) => number(value.map(Into::into)),
        ColumnData::I64(value) => number(*value),
        ColumnData::Bit(value) => number(value.map(Into::into)),
        ColumnData::String(Some(text)) => Value::Text(text.clone().into_owned()),
        _ => Value::Null,
    }
}

impl Client for Tiberius {
    async fn call(&mut self, procedure: &'static str, arguments: Arguments<'_>) -> Result<i32, Failure> {
        Ok(catch_panic(call(&mut self.inner, procedure, arguments)).await?)
    }

    async fn rows_until(&mut self, sql: &str, stop: &mut Stop) -> Result<Option<Vec<Row>>, Failure> {
        self.traffic.begin_wait();
        let mut work = pin!(catch_panic(rows(&mut self.inner, sql, &[])));
        let stopped = async {
            stop.requested().await;
            self.traffic.awaiting_reply().await;
        };
        let stalled = async {
            self.traffic.reply_begun().await;
            Sleep::new(self.clock.clone(), self.reply_timeout).await;
        };
        tokio::select! {
            biased;
            rows = &mut work => Ok(Some(rows?)),
            () = self.traffic.partial_reply() => Ok(None),
            () = stopped => Ok(None),
            () = stalled => Err(Failure::unexpected_reply("the server didn't complete a reply")),
        }
    }

    async fn cancel(&mut self) -> Result<(), Failure> {
        self.traffic.begin_cancel();
        Ok(catch_panic(self.inner.cancel_query()).await?)
    }

    async fn rows(&mut self, sql: &str, parameters: &[Value]) -> Result<Vec<Row>, Failure> {
        Ok(catch_panic(rows(&mut self.inner, sql, parameters)).await?)
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        socket::closed(self.stream.clone(), self.clock.clone())
    }

    async fn end(self) {
        if let Err(error) = catch_panic(self.inner.close()).await {
            logs::debug!(%error, "a session didn't end cleanly");
        }
    }
}
