//! Sends replies, which an attention (the client's cancel request) or an injected fault may cut short.

use std::io;
use std::sync::Arc;

use crate::engine::faults::Fault;
use crate::engine::session::{Interrupt, Session};
use crate::wire::packet::{HEADER_LENGTH, Kind, packet};
use crate::wire::tokens::Reply;
use crate::wire::transport::{Sender, packet_number};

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
struct PendingFault {
    fault: Option<Fault>,
    bytes_left: usize,
}

impl PendingFault {
    fn of(fault: Option<Fault>) -> Self {
        let bytes_left = match &fault {
            Some(
                Fault::CutAfter(count) | Fault::StallAfter(count) | Fault::PauseAfter(count) | Fault::Garbage(count, _),
            ) => *count,
            _ => usize::MAX,
        };
        Self { fault, bytes_left }
    }
}

impl PendingFault {
    /// Cancels a planned pause, because the attention that would end it has already arrived.
    fn cancel_pause(&mut self) {
        if matches!(self.fault, Some(Fault::PauseAfter(_))) {
            (self.fault, self.bytes_left) = (None, usize::MAX);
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
    /// Sends a reply. If an attention arrives between packets, the reply ends at the next TDS token boundary, and a
    /// separate message acknowledges the attention.
    pub(super) fn reply(&mut self, reply: Reply, fault: Option<Fault>) -> io::Result<()> {
        let is_rpc_reply = reply.is_rpc_reply;
        let (mut body, token_lengths) = reply.finish();
        let mut pending = PendingFault::of(fault);
        let max_payload = self.packet_size - HEADER_LENGTH;
        let (mut sent, mut packet_index) = (0, 0);
        let mut is_cancelled = false;
        loop {
            if !is_cancelled && self.session.attention_pending() {
                // A partly sent reply must end on a token boundary.
                let mut end = 0;
                for length in &token_lengths {
                    if end >= sent {
                        break;
                    }
                    end += length;
                }
                body.truncate(end);
                self.session.mark_attentions_acknowledged();
                let mut rest = Reply::new(is_rpc_reply);
                rest.cancelled();
                body.extend(rest.finish().0);
                is_cancelled = true;
                pending.cancel_pause();
            }
            let end = body.len().min(sent + max_payload);
            let is_last = end == body.len();
            let packet = packet(Kind::Reply, packet_number(packet_index), self.session.id, is_last, &body[sent..end]);
            if self.send_with_fault(&packet, &mut pending)? == SendStep::Stop {
                return Ok(());
            }
            sent = end;
            packet_index += 1;
            if is_last {
                break;
            }
        }
        match pending.fault {
            Some(Fault::CutAfter(_)) => Err(connection_aborted()),
            Some(Fault::StallAfter(_)) => self.stall(),
            _ if is_cancelled => {
                let mut acknowledgement = Reply::default();
                acknowledgement.attention();
                self.reply(acknowledgement, None)
            }
            _ => Ok(()),
        }
    }

    /// Sends the first tokens of a reply, without ending the message.
    pub(super) fn send_partial_reply(&mut self, tokens: &[u8], fault: Option<Fault>) -> io::Result<()> {
        let packets = tokens.chunks(self.packet_size - HEADER_LENGTH).enumerate();
        let bytes: Vec<_> = packets
            .flat_map(|(nth, body)| packet(Kind::Reply, packet_number(nth), self.session.id, false, body))
            .collect();
        self.send_with_fault(&bytes, &mut PendingFault::of(fault)).map(drop)
    }

    fn send_with_fault(&mut self, bytes: &[u8], pending: &mut PendingFault) -> io::Result<SendStep> {
        if bytes.len() <= pending.bytes_left {
            pending.bytes_left -= bytes.len();
            self.sender.bytes(bytes)?;
            return Ok(SendStep::Continue);
        }
        let (before, after) = bytes.split_at(pending.bytes_left);
        if !before.is_empty() {
            self.sender.bytes(before)?;
        }
        pending.bytes_left = usize::MAX;
        match pending.fault.take() {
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
