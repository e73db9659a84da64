//! Holds back a chosen request, so that a test can act before it reaches the server.

use std::sync::{Arc, OnceLock};

use pilotman_testkit::proxy::{Client, Proxy, Traffic, unframed};

use super::{LONG, eventually};

/// Returns where the text starts in a message.
pub(crate) fn position(message: &[u8], text: &str) -> Option<usize> {
    message.windows(text.len()).position(|window| window == text.as_bytes())
}

/// A proxy at which the requests that contain a text wait until it is opened.
pub(crate) struct Gate {
    proxy: Proxy,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    first_request: OnceLock<Vec<u8>>,
    opened: OnceLock<()>,
}

impl Gate {
    pub(crate) fn new(port: u16, text: &'static str) -> Self {
        let state = Arc::<State>::default();
        let shared = state.clone();
        let hook = move |traffic: Traffic<'_>, _: Client<'_>| {
            if let Traffic::Request(request) = traffic
                && position(request, text).is_some()
            {
                shared.first_request.get_or_init(|| request.clone());
                shared.opened.wait();
            }
        };
        Self { proxy: Proxy::rewriting(port, unframed, move || hook.clone()).unwrap(), state }
    }

    pub(crate) fn port(&self) -> u16 {
        self.proxy.port()
    }

    /// Waits for the first request that contains the text, and returns it.
    pub(crate) async fn reached(&self) -> &[u8] {
        eventually("a request reaches the gate", LONG, || self.state.first_request.get().is_some()).await;
        self.state.first_request.wait()
    }

    pub(crate) fn open(&self) {
        self.state.opened.get_or_init(|| ());
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.open();
    }
}
