//! Lets many listeners share one bidirectional gRPC stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::stream::{self, Stream};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tonic::{Status, Streaming};

use crate::locked;
use crate::messages::{CancelWatch, KeepAlive, KeptAlive, Request, WatchRequest, WatchResponse};

/// A request on a shared stream. Listeners are numbered from zero, in the order of their requests.
pub(crate) trait Streamed: Request {
    /// Returns the listener of `response`, after `count` earlier responses. An error ends the stream.
    fn listener(response: &Self::Response, count: i64) -> Result<i64, Status>;

    /// Returns the request that tells the server that a listener has left.
    fn farewell(listener: i64) -> Option<Self>;
}

impl Streamed for KeepAlive {
    /// etcd answers in order. By lease id, the late answer to an earlier request could pass for that to a later one.
    fn listener(_: &KeptAlive, count: i64) -> Result<i64, Status> {
        Ok(count)
    }

    fn farewell(_: i64) -> Option<Self> {
        None
    }
}

impl Streamed for WatchRequest {
    fn listener(response: &WatchResponse, _: i64) -> Result<i64, Status> {
        // A refusal names no watch. Its keys have just been read, so the stream's login must have expired.
        if response.id < 0 && response.canceled {
            Err(Status::unauthenticated(&response.cancel_reason))
        } else {
            Ok(response.id)
        }
    }

    fn farewell(id: i64) -> Option<Self> {
        Some(Self { create: None, cancel: Some(CancelWatch { id }) })
    }
}

pub(crate) struct SharedStream<Q: Streamed> {
    state: Mutex<State<Q>>,
}

struct State<Q: Streamed> {
    /// `None` once the stream is closed or has ended.
    requests: Option<UnboundedSender<Q>>,
    next_number: i64,
    listeners: BTreeMap<i64, UnboundedSender<Q::Response>>,
    /// Why the stream has ended.
    failure: Option<Status>,
}

impl<Q: Streamed> SharedStream<Q> {
    /// Returns the stream, and the requests to send to the server.
    pub(crate) fn new() -> (Arc<Self>, impl Stream<Item = Q> + Send + 'static) {
        let (requests, mut outbound) = mpsc::unbounded_channel();
        let state =
            Mutex::new(State { requests: Some(requests), next_number: 0, listeners: BTreeMap::new(), failure: None });
        (Arc::new(Self { state }), stream::poll_fn(move |context| outbound.poll_recv(context)))
    }

    /// Passes responses to their listeners until the stream ends.
    pub(crate) async fn deliver(&self, opened: Result<Streaming<Q::Response>, Status>) {
        let delivery = async {
            let mut inbound = opened?;
            let mut count = 0;
            while let Some(response) = inbound.message().await? {
                if let Some(listener) = locked(&self.state).listeners.get(&Q::listener(&response, count)?) {
                    // The listener may be leaving.
                    let _ = listener.send(response);
                }
                count += 1;
            }
            Ok(())
        };
        let failure = delivery.await.err().unwrap_or_else(ended);
        let mut state = locked(&self.state);
        state.failure = Some(failure);
        state.requests = None;
        state.listeners.clear();
    }

    pub(crate) fn has_ended(&self) -> bool {
        locked(&self.state).failure.is_some()
    }

    /// Sends no more requests. The member answers those that it has, and then ends the stream.
    pub(crate) fn close(&self) {
        locked(&self.state).requests = None;
    }

    /// Sends the request that `request` makes for the new listener's number.
    pub(crate) fn send(self: &Arc<Self>, request: impl FnOnce(i64) -> Q) -> Listener<Q> {
        let (sender, responses) = mpsc::unbounded_channel();
        let mut state = locked(&self.state);
        let number = state.next_number;
        state.next_number += 1;
        if let Some(requests) = &state.requests {
            // If the stream has just ended, `deliver` tells the listener.
            let _ = requests.send(request(number));
            state.listeners.insert(number, sender);
        }
        Listener { stream: self.clone(), number, responses }
    }
}

fn ended() -> Status {
    Status::unavailable("the member ended a stream")
}

/// Receives the responses to one request.
pub(crate) struct Listener<Q: Streamed> {
    stream: Arc<SharedStream<Q>>,
    number: i64,
    responses: UnboundedReceiver<Q::Response>,
}

impl<Q: Streamed> Listener<Q> {
    /// Returns the next response. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Q::Response, Status> {
        self.responses.recv().await.ok_or_else(|| locked(&self.stream.state).failure.clone().unwrap_or_else(ended))
    }
}

impl<Q: Streamed> Drop for Listener<Q> {
    fn drop(&mut self) {
        let mut state = locked(&self.stream.state);
        if state.listeners.remove(&self.number).is_some()
            && let Some(requests) = &state.requests
            && let Some(farewell) = Q::farewell(self.number)
        {
            // A stream that has ended has no watches.
            let _ = requests.send(farewell);
        }
    }
}
