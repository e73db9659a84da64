//! The task that sends requests through a connection of the program.

use futures_util::{StreamExt, stream};
use redis::aio::ConnectionLike;
use redis::{Cmd, RedisResult, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::task::unconstrained;

type ForwardedCommand = (Cmd, oneshot::Sender<RedisResult<Value>>);

/// Passes requests, in order, to a task that sends them.
///
/// The task runs on the program's runtime. A `ConnectionManager` reconnects on the runtime of whichever request finds
/// the connection broken, so a request from the I/O thread would move the program's own traffic to that thread.
#[derive(Clone)]
pub(crate) struct Forwarder {
    pub(crate) queue: mpsc::UnboundedSender<ForwardedCommand>,
    pub(crate) database: i64,
}

impl Forwarder {
    /// Spawns the task on the current runtime. It ends with the last clone of the forwarder.
    pub(crate) fn start(connection: impl ConnectionLike + Clone + Send + 'static) -> Self {
        let (queue, mut requests) = mpsc::unbounded_channel::<ForwardedCommand>();
        let database = connection.get_db();
        let requests = stream::poll_fn(move |cx| requests.poll_recv(cx));
        tokio::spawn(requests.for_each_concurrent(None, move |(cmd, mut reply)| {
            let mut connection = connection.clone();
            // The first poll must put the command in the driver's queue, or a later one could overtake it.
            unconstrained(async move {
                let answer = tokio::select! {
                    biased;
                    // A cancelled acquire must not be sent after the release that undoes it.
                    () = reply.closed() => return,
                    answer = connection.req_packed_command(&cmd) => answer,
                };
                // The caller may have been cancelled since. The engine then undoes its request.
                let _ = reply.send(answer);
            })
        }));
        Self { queue, database }
    }
}
