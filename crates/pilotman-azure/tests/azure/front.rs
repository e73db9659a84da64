//! A proxy that can respond in place of a service.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A proxy that can respond in place of the service.
pub(crate) struct StubProxy {
    pub(crate) port: u16,
    answer: watch::Sender<Option<Vec<u8>>>,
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
    pub(crate) async fn in_front_of(port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let proxy_port = listener.local_addr().unwrap().port();
        let (answer, rule) = watch::channel(None);
        let answered_count = Arc::new(AtomicUsize::new(0));
        let count = answered_count.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, port, rule.clone(), count.clone()));
            }
        });
        Self { port: proxy_port, answer, answered_count }
    }

    /// From now on, sends this response to every request.
    pub(crate) fn respond_with(&self, answer: Vec<u8>) {
        self.answer.send_replace(Some(answer));
    }

    /// Forwards everything again.
    pub(crate) fn pass(&self) {
        self.answer.send_replace(None);
    }

    /// Returns how many requests the proxy has answered itself, without forwarding them.
    pub(crate) fn answered(&self) -> usize {
        self.answered_count.load(Ordering::SeqCst)
    }
}

/// Serves one connection, and closes it when `rule` changes. `rule` holds the response to send, or `None` to forward
/// requests.
async fn serve(
    mut client: TcpStream,
    port: u16,
    mut rule: watch::Receiver<Option<Vec<u8>>>,
    answered_count: Arc<AtomicUsize>,
) {
    let answer = rule.borrow_and_update().clone();
    let work = async {
        let Some(answer) = answer else {
            let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
            return tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop);
        };
        let mut received: Vec<u8> = Vec::new();
        let mut part = [0; 4096];
        loop {
            let count = client.read(&mut part).await?;
            if count == 0 {
                return Ok(());
            }
            received.extend(&part[..count]);
            // The requests for locks have no body.
            if received.ends_with(b"\r\n\r\n") {
                answered_count.fetch_add(1, Ordering::SeqCst);
                client.write_all(&answer).await?;
                // Without a `content-length`, closing the connection marks the end of the response.
                if !answer.windows(14).any(|part| part == b"content-length") && !answer.is_empty() {
                    return Ok(());
                }
                received.clear();
            }
        }
    };
    tokio::select! {
        // Ignore I/O errors: some tests break the connection on purpose.
        _ = work => {}
        _ = rule.changed() => {}
    }
}
