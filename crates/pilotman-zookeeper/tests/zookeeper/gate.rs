//! A proxy that holds a request back, so that a test can act between two requests of one operation.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use pilotman_testkit::proxy::{Client, Proxy, Traffic};
use pilotman_testkit::wait;

use crate::common::{has_opcode, packet_length, zookeeper};

// The opcodes of requests.
pub(crate) const DELETE: i32 = 2;
pub(crate) const GET_DATA: i32 = 4;
pub(crate) const SET_DATA: i32 = 5;
pub(crate) const MULTI: i32 = 14;
pub(crate) const CREATE: i32 = 15;

#[derive(Default)]
struct State {
    target: OnceLock<(i32, String)>,
    is_reached: AtomicBool,
    is_delivered: OnceLock<bool>,
}

impl State {
    fn holds_back(&self, request: &[u8]) -> bool {
        let Some((opcode, text)) = self.target.get() else { return false };
        self.is_delivered.get().is_none()
            && has_opcode(request, *opcode)
            && String::from_utf8_lossy(request).contains(text.as_str())
    }
}

pub(crate) struct Gate {
    proxy: Proxy,
    state: Arc<State>,
}

impl Gate {
    /// Starts an open gate in front of the shared server.
    pub(crate) fn new() -> Self {
        let state = Arc::new(State::default());
        let shared = state.clone();
        let new_hook = move || {
            let (state, mut is_cut) = (shared.clone(), false);
            move |traffic: Traffic<'_>, client: Client<'_>| {
                let Traffic::Request(request) = traffic else { return };
                if state.holds_back(request) {
                    state.is_reached.store(true, SeqCst);
                    wait::eventually("the gate opens", || state.is_delivered.get().is_some());
                    is_cut = state.is_delivered.get() == Some(&false);
                }
                if is_cut {
                    request.clear();
                    client.close();
                }
            }
        };
        Self { proxy: Proxy::rewriting(zookeeper(), packet_length, new_hook).unwrap(), state }
    }

    pub(crate) fn port(&self) -> u16 {
        self.proxy.port()
    }

    /// Holds back the next request that has this opcode and contains `text`.
    pub(crate) fn close_for(&self, opcode: i32, text: &str) {
        self.state.target.set((opcode, text.to_owned())).unwrap();
    }

    pub(crate) async fn wait_for_request(&self) {
        wait::until("a request is held back", || self.state.is_reached.load(SeqCst)).await;
    }

    /// Lets the request go on, and opens the gate.
    pub(crate) fn deliver(&self) {
        self.state.is_delivered.set(true).unwrap();
    }

    /// Drops the request with its connection, and opens the gate.
    pub(crate) fn lose(&self) {
        self.state.is_delivered.set(false).unwrap();
    }
}
