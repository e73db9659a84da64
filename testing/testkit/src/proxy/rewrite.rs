//! The hook with which a test reads and changes the messages of a proxied connection.

use std::fmt;
use std::sync::Mutex;

use super::connection::Connection;

/// Returns the length of the message at the start of these bytes, or `None` if they are too few to tell.
pub type Framing = fn(&[u8]) -> Option<usize>;

/// The [`Framing`] that treats the bytes of each read as one message.
pub fn unframed(bytes: &[u8]) -> Option<usize> {
    Some(bytes.len())
}

/// What the proxy is about to forward. A hook may change a message, or clear it to drop it.
#[derive(Debug)]
pub enum Traffic<'a> {
    /// A message from the client.
    Request(&'a mut Vec<u8>),
    /// A message from the server.
    Reply(&'a mut Vec<u8>),
    /// The end of the client's stream.
    EndOfRequests,
}

/// The client's side of the connection, with which a hook acts in place of the server.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a>(pub(super) &'a Connection);

impl Client<'_> {
    /// Sends these bytes to the client, unless it has left.
    pub fn send(self, bytes: &[u8]) {
        self.0.send_to_client(bytes);
    }

    /// Closes the client's side. [`Traffic::EndOfRequests`] follows.
    pub fn close(self) {
        self.0.close_client();
    }
}

type Hook = dyn FnMut(Traffic<'_>, Client<'_>) + Send;

/// The hook of one connection.
pub(super) struct Rewriter {
    pub(super) framing: Framing,
    pub(super) hook: Mutex<Box<Hook>>,
}

impl Rewriter {
    /// Removes the first message from `pending`, if it is complete.
    pub(super) fn take_message(&self, pending: &mut Vec<u8>) -> Option<Vec<u8>> {
        let length = (self.framing)(pending).filter(|length| (1..=pending.len()).contains(length))?;
        Some(pending.drain(..length).collect())
    }
}

impl fmt::Debug for Rewriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rewriter").finish_non_exhaustive()
    }
}
