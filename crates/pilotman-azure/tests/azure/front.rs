//! A proxy that can respond in place of a service.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use pilotman_testkit::proxy::{Client, Cut, Proxy, Traffic, unframed};

/// A proxy that can respond in place of the service.
pub(crate) struct StubProxy {
    pub(crate) port: u16,
    proxy: Proxy,
    answer: Arc<Mutex<Option<Vec<u8>>>>,
    answered_count: Arc<AtomicUsize>,
}

/// Builds an Azure error response.
pub(crate) fn error_response(status: &str, code: &str) -> Vec<u8> {
    let body = format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>a simulated error</Message></Error>");
    format!(
        "HTTP/1.1 {status}\r\nx-ms-error-code: {code}\r\ncontent-type: application/xml\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

impl StubProxy {
    /// Starts a proxy to the service at `127.0.0.1:port`. It forwards everything until `respond_with` is called.
    pub(crate) fn in_front_of(port: u16) -> Self {
        let (answer, answered_count) = (Arc::new(Mutex::new(None)), Arc::new(AtomicUsize::new(0)));
        let (rule, count) = (answer.clone(), answered_count.clone());
        let proxy =
            Proxy::rewriting(port, unframed, move || new_hook(rule.lock().unwrap().clone(), count.clone())).unwrap();
        Self { port: proxy.port(), proxy, answer, answered_count }
    }

    /// From now on, sends this response to every request.
    pub(crate) fn respond_with(&self, answer: Vec<u8>) {
        *self.answer.lock().unwrap() = Some(answer);
        self.proxy.cut(Cut::Close);
    }

    /// Forwards everything again.
    pub(crate) fn pass(&self) {
        *self.answer.lock().unwrap() = None;
        self.proxy.cut(Cut::Close);
    }

    /// Returns how many requests the proxy has answered itself, without forwarding them.
    pub(crate) fn answered(&self) -> usize {
        self.answered_count.load(Ordering::SeqCst)
    }
}

/// Returns the hook of one connection. It sends `answer` in place of the service, if there is one.
fn new_hook(answer: Option<Vec<u8>>, answered_count: Arc<AtomicUsize>) -> impl FnMut(Traffic<'_>, Client<'_>) {
    let mut received = Vec::new();
    move |traffic, client| {
        let (Traffic::Request(part), Some(answer)) = (traffic, &answer) else { return };
        received.append(part);
        // The requests for locks have no body.
        if received.ends_with(b"\r\n\r\n") {
            answered_count.fetch_add(1, Ordering::SeqCst);
            client.send(answer);
            // Without a `content-length`, closing the connection marks the end of the response.
            if !answer.windows(14).any(|part| part == b"content-length") && !answer.is_empty() {
                client.close();
            }
            received.clear();
        }
    }
}
