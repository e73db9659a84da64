//! Sends replies, which an attention or an injected fault may cut short.

use std::io;
use std::sync::Arc;

use crate::engine::faults::Fault;
use crate::engine::session::{Interrupt, Session};
use crate::wire::packet::{HEADER, Kind, packet};
use crate::wire::tokens::Reply;
use crate::wire::transport::{Sender, number_of};

#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) sender: Sender,
    pub(super) session: Arc<Session>,
    pub(super) packet_size: usize,
}

/// Returns the error for a connection that can no longer send.
fn connection_aborted() -> io::Error {
    io::ErrorKind::ConnectionAborted.into()
}

/// A fault, and the number of bytes to send before it fires.
struct Limit {
    fault: Option<Fault>,
    left: usize,
}

impl Limit {
    fn of(fault: Option<Fault>) -> Self {
        let left = match &fault {
            Some(
                Fault::CutAfter(count) | Fault::StallAfter(count) | Fault::PauseAfter(count) | Fault::Garbage(count, _),
            ) => *count,
            _ => usize::MAX,
        };
        Self { fault, left }
    }
}

impl Limit {
    /// Cancels a planned pause, because its attention has already arrived.
    fn forget_pause(&mut self) {
        if matches!(self.fault, Some(Fault::PauseAfter(_))) {
            (self.fault, self.left) = (None, usize::MAX);
        }
    }
}

/// How to continue after sending part of a reply.
#[derive(Debug, PartialEq, Eq)]
enum SendStep {
    Continue,
    Stop,
}

impl Outgoing {
    /// Sends a reply. If an attention arrives between packets, the reply ends at the next token boundary, and a
    /// separate message acknowledges the attention.
    pub(super) fn reply(&mut self, reply: Reply, fault: Option<Fault>) -> io::Result<()> {
        let of_call = reply.of_call;
        let (mut body, tokens) = reply.finish();
        let mut limit = Limit::of(fault);
        let room = self.packet_size - HEADER;
        let (mut sent, mut number) = (0, 0);
        let mut cut = false;
        loop {
            if !cut && self.session.attention_pending() {
                // A partly sent reply must end on a token boundary.
                let mut end = 0;
                for length in &tokens {
                    if end >= sent {
                        break;
                    }
                    end += length;
                }
                body.truncate(end);
                self.session.answer_attention();
                let mut rest = Reply::new(of_call);
                rest.cancelled();
                body.extend(rest.finish().0);
                cut = true;
                limit.forget_pause();
            }
            let end = body.len().min(sent + room);
            let last = end == body.len();
            let packet = packet(Kind::Reply, number_of(number), self.session.id, last, &body[sent..end]);
            if self.send_with_limit(&packet, &mut limit)? == SendStep::Stop {
                return Ok(());
            }
            sent = end;
            number += 1;
            if last {
                break;
            }
        }
        match limit.fault {
            Some(Fault::CutAfter(_)) => Err(connection_aborted()),
            Some(Fault::StallAfter(_)) => self.stall(),
            _ if cut => {
                let mut acknowledgement = Reply::default();
                acknowledgement.attention();
                self.reply(acknowledgement, None)
            }
            _ => Ok(()),
        }
    }

    /// Sends the first tokens of a reply, without ending the message.
    pub(super) fn part(&mut self, tokens: &[u8], fault: Option<Fault>) -> io::Result<()> {
        let packets = tokens.chunks(self.packet_size - HEADER).enumerate();
        let bytes: Vec<_> =
            packets.flat_map(|(nth, body)| packet(Kind::Reply, number_of(nth), self.session.id, false, body)).collect();
        self.send_with_limit(&bytes, &mut Limit::of(fault)).map(drop)
    }

    fn send_with_limit(&mut self, bytes: &[u8], limit: &mut Limit) -> io::Result<SendStep> {
        if bytes.len() <= limit.left {
            limit.left -= bytes.len();
            self.sender.bytes(bytes)?;
            return Ok(SendStep::Continue);
        }
        let (before, after) = bytes.split_at(limit.left);
        if !before.is_empty() {
            self.sender.bytes(before)?;
        }
        limit.left = usize::MAX;
        match limit.fault.take() {
            Some(Fault::StallAfter(_)) => self.stall().map(|()| SendStep::Stop),
            Some(Fault::PauseAfter(_)) => match self.session.wait_for_interrupt() {
                Interrupt::Attention => self.sender.bytes(after).map(|()| SendStep::Continue),
                _ => Err(connection_aborted()),
            },
            Some(Fault::Garbage(_, garbage)) => self.sender.bytes(&garbage).map(|()| SendStep::Stop),
            _ => Err(connection_aborted()),
        }
    }

    /// Stays silent until the client disconnects.
    fn stall(&self) -> io::Result<()> {
        self.session.wait_for_end();
        Err(connection_aborted())
    }
}
