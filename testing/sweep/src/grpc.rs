//! Finds the exchanges among the HTTP/2 frames of one gRPC connection, whose calls are answered in any order.
//!
//! Each message of the client begins an exchange, and the server's next message or status on that stream ends it. Any
//! other message of the server is a push. Frames without a message, such as settings and pings, are no exchanges.

use std::collections::{HashMap, VecDeque};

use crate::exchange::{Break, Trace};

/// The length of the text that a client sends before its first frame.
const PREFACE_LENGTH: usize = 24;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The characters whose codes in HPACK (RFC 7541, appendix B) have 5, 6, 7 and 8 bits, in the order of the codes.
const SHORT_CODES: [&str; 4] =
    ["012aceiost", " %-./3456789=A_bdfghlmnpru", ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", "&*,;XZ"];

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

/// Splits the bytes of one direction into frames.
struct Frames {
    buffer: Vec<u8>,
    /// Where the next frame begins.
    start: usize,
}

impl Frames {
    fn next_whole(&mut self) -> Option<Frame> {
        let (&[l2, l1, l0, kind, flags, stream @ ..], rest) =
            self.buffer.get(self.start..)?.split_first_chunk::<9>()?;
        let payload = rest.get(..u32::from_be_bytes([0, l2, l1, l0]) as usize)?.to_vec();
        self.buffer.drain(..std::mem::take(&mut self.start) + 9 + payload.len());
        Some(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
    }
}

#[derive(Default)]
struct Call {
    method: String,
    /// The open exchanges, each with its break if it is the target.
    unanswered: VecDeque<(usize, Option<Break>)>,
    /// Whether the client has got the headers of the response.
    has_headers: bool,
}

/// The calls of one connection.
pub(crate) struct Calls {
    requests: Frames,
    replies: Frames,
    by_stream: HashMap<u32, Call>,
    broken_stream: u32,
}

impl Calls {
    pub(crate) fn new() -> Self {
        let frames = |start| Frames { buffer: Vec::new(), start };
        Self { requests: frames(PREFACE_LENGTH), replies: frames(0), by_stream: HashMap::new(), broken_stream: 0 }
    }

    /// Records what has arrived from one end, and returns the break that hits it. A break hits all of these bytes.
    pub(crate) fn observe(&mut self, trace: &mut Trace, name: &str, is_request: bool, bytes: &[u8]) -> Option<Break> {
        let frames = if is_request { &mut self.requests } else { &mut self.replies };
        frames.buffer.extend(bytes);
        let (mut hit, mut begun) = (None, Vec::new());
        while let Some(Frame { kind, flags, stream, payload }) = frames.next_whole() {
            let call = self.by_stream.entry(stream).or_default();
            let exchange = match (is_request, kind) {
                (true, HEADERS) => {
                    call.method = method(&payload).unwrap_or_else(|| "unknown".to_owned());
                    None
                }
                (true, DATA) if !payload.is_empty() => {
                    let exchange = trace.begin(name, Some(&[call.method.as_bytes(), b" ", &payload].concat()));
                    call.unanswered.push_back(exchange);
                    Some(exchange)
                }
                (false, HEADERS) if flags & END_STREAM == 0 => {
                    begun.push(stream);
                    None
                }
                (false, HEADERS) => call.unanswered.pop_front(),
                (false, DATA) if !payload.is_empty() => {
                    Some(call.unanswered.pop_front().unwrap_or_else(|| trace.begin(name, None)))
                }
                _ => None,
            };
            let Some((index, way)) = exchange else { continue };
            if !is_request {
                trace.note_reply(name, [index].into_iter(), &[call.method.as_bytes(), b" ", &payload].concat());
            }
            if way.is_some_and(|way| way.hits_request() == is_request) {
                (hit, self.broken_stream) = (way, stream);
            }
        }
        for stream in begun.into_iter().filter(|_| hit.is_none()) {
            self.by_stream.entry(stream).or_default().has_headers = true;
        }
        hit
    }

    /// Returns the frame that ends the broken call with the status `UNAVAILABLE`.
    pub(crate) fn refusal(&self) -> Vec<u8> {
        let has_headers = self.by_stream.get(&self.broken_stream).is_some_and(|call| call.has_headers);
        // `:status: 200` and the name `content-type` are in HPACK's static table.
        let head: &[u8] = if has_headers { b"" } else { b"\x88\x0f\x10\x10application/grpc" };
        frame(HEADERS, END_STREAM | END_HEADERS, self.broken_stream, &[head, b"\x00\x0bgrpc-status\x0214"].concat())
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the method that a request's headers name. The client spells out each path, so no table is needed.
fn method(headers: &[u8]) -> Option<String> {
    headers.iter().enumerate().find_map(|(index, byte)| {
        // A compressed string follows its length, whose top bit is set.
        let text = decompress(headers[index + 1..].get(..usize::from(byte.checked_sub(0x80)?))?);
        Some(text.strip_prefix("/etcdserverpb.")?.split_once('/')?.1.to_owned())
    })
}

/// Decodes a string of HPACK, up to its padding or its first rare character.
fn decompress(bytes: &[u8]) -> String {
    let mut bits = bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| usize::from((byte >> shift) & 1)));
    let next_character = || {
        // The codes of each length count on from the last shorter one.
        let mut rank = (0..4).try_fold(0, |code, _| Some(2 * code + bits.next()?))?;
        for characters in SHORT_CODES {
            rank = 2 * rank + bits.next()?;
            match characters.chars().nth(rank) {
                None => rank -= characters.len(),
                found => return found,
            }
        }
        None
    };
    std::iter::from_fn(next_character).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exchange::{ExchangeId, Phase, SharedTrace};
    use crate::protocol::Protocol;

    #[test]
    fn strings_of_the_standard_are_decoded() {
        assert_eq!(decompress(b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"), "www.example.com");
        assert_eq!(decompress(b"\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f"), "custom-key");
    }

    #[test]
    fn break_hits_the_whole_reply_of_its_own_stream() {
        let target = ExchangeId { phase: Phase::Login, kind: "unknown".to_owned(), number: 1 };
        let trace = SharedTrace::new(Protocol::Grpc, "lock", Some((target, Break::LostReply)));
        let mut calls = Calls::new();
        let mut observe = |is_request, bytes: &[u8]| calls.observe(&mut trace.lock(), "#1", is_request, bytes);
        let message = |stream| frame(DATA, 0, stream, b"message");
        let call = |stream| [frame(HEADERS, END_HEADERS, stream, b""), message(stream)].concat();

        assert_eq!(observe(true, &[vec![0; PREFACE_LENGTH], call(1), call(3)].concat()), None);
        assert_eq!(observe(false, &[call(3), message(3)].concat()), None);
        assert_eq!(observe(false, &call(1)[..20]), None);
        assert_eq!(observe(false, &call(1)[20..]), Some(Break::LostReply));
        let ids = Vec::from_iter(trace.lock().exchanges.iter().map(|exchange| exchange.id.to_string()));
        assert_eq!(ids, ["login-unknown-1", "login-unknown-2", "login-push-1"]);
    }
}
