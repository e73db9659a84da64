//! Serves one connection. An *attention* is the TDS message with which a client cancels its request.

mod describe;
mod handshake;
mod send;

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use crate::engine::error::{Stop, killed};
use crate::engine::faults::Fault;
use crate::engine::run::Run;
use crate::engine::server::Server;
use crate::engine::session::{Interrupt, Item, Session};
use crate::engine::state::State;
use crate::wire::bytes::malformed;
use crate::wire::packet::{Kind, Message};
use crate::wire::request::{self, Body, Request};
use crate::wire::tokens::Reply;
use crate::wire::transport::{Receiver, open};
use send::Outgoing;

/// Serves a client until it disconnects.
pub(crate) fn serve(server: &Arc<Server>, stream: &TcpStream, client: SocketAddr) -> io::Result<()> {
    let (mut receiver, mut sender) = open(stream, &server.gate)?;
    let accepted = handshake::accept(server, &mut receiver, &mut sender, stream)?;
    let Some(accepted) = accepted else {
        sender.close();
        return Ok(());
    };
    let database = accepted.identity.database.clone();
    let session = server.login(accepted.identity, stream.try_clone()?, client);
    let login_sent = sender.message(Kind::Reply, session.id, accepted.packet_size, &accepted.login_reply);
    let reader = {
        let (server, session) = (Arc::clone(server), Arc::clone(&session));
        thread::Builder::new()
            .name(format!("mssql {} in", session.id))
            .spawn(move || read(&server, &session, receiver))?
    };
    if login_sent.is_ok() {
        let outgoing = Outgoing { sender, session: Arc::clone(&session), packet_size: accepted.packet_size };
        Connection { server: Arc::clone(server), session: Arc::clone(&session), state: State::new(database), outgoing }
            .process_requests();
    }
    session.disconnect();
    server.logout(&session);
    // The reader exits when the connection closes.
    let _ = reader.join();
    Ok(())
}

/// Keeps reading while a statement runs, to notice an attention or a disconnect.
fn read(server: &Server, session: &Session, mut receiver: Receiver) {
    loop {
        match receiver.message() {
            Ok(Some(message)) if message.kind == Kind::Attention => session.post_attention(),
            Ok(Some(message)) if message.ignored => {}
            Ok(Some(message)) => session.post(Item::Request(message)),
            Ok(None) | Err(_) => {
                session.post(Item::End);
                server.wake_session(session);
                return;
            }
        }
        server.wake_session(session);
    }
}

/// Executes the requests of one session in order.
#[derive(Debug)]
struct Connection {
    server: Arc<Server>,
    session: Arc<Session>,
    state: State,
    outgoing: Outgoing,
}

impl Connection {
    fn process_requests(mut self) {
        loop {
            let item = self.session.next();
            // Blocks while a test has frozen the server.
            self.server.gate.pass();
            let is_open = match item {
                Item::Request(message) => self.serve_request(&message),
                Item::Attention(number) => self.session.is_attention_acknowledged(number) || self.acknowledge(),
                Item::End | Item::Killed => false,
            };
            if !is_open {
                return;
            }
        }
    }

    /// Acknowledges an attention in a separate message, whether or not the attention cut a reply short. Returns `false`
    /// if the connection has ended.
    fn acknowledge(&mut self) -> bool {
        self.session.mark_attentions_acknowledged();
        let mut reply = Reply::default();
        reply.attention();
        let fault = self.server.faults.take_attention();
        self.outgoing.reply(reply, fault).is_ok()
    }

    /// Executes a request. Returns `false` if the connection has ended.
    fn serve_request(&mut self, message: &Message) -> bool {
        let parsed = match message.kind {
            Kind::Batch => request::batch(&message.body),
            Kind::Rpc => request::call(&message.body),
            Kind::Transaction => request::transaction(&message.body),
            _ => Err(malformed("not a request")),
        };
        let request = match parsed {
            Ok(request) => request,
            Err(error) => {
                self.server.log_unknown(error.to_string());
                return false;
            }
        };
        let text = describe::request_text(&request.body);
        self.server.log(self.session.id, text.clone());
        let fault = self.server.faults.take(&text);
        if fault == Some(Fault::CutBefore) {
            return false;
        }
        self.session.update_activity(|activity| {
            activity.running = true;
            activity.idle_since = Instant::now();
        });
        let is_open = self.execute(&request, message.reset, fault);
        self.session.update_activity(|activity| {
            activity.running = false;
            activity.idle_since = Instant::now();
        });
        is_open
    }

    /// Runs a parsed request and sends its reply. Returns `false` if the connection has ended.
    fn execute(&mut self, request: &Request, resets_session: bool, mut fault: Option<Fault>) -> bool {
        let mut reply = Reply::new(matches!(request.body, Body::Call(_)));
        let error = fault.take_if(|fault| matches!(fault, Fault::Error(_)));
        let mut flush = |part: &[u8]| self.outgoing.send_partial_reply(part, fault.take());
        let mut run = Run::new(&self.server, &self.session, &mut self.state, &mut reply, &mut flush);
        if resets_session {
            run.reset();
        }
        let result = match &error {
            Some(Fault::Error(error)) => {
                run.report_error(error);
                Ok(())
            }
            _ => run.execute_request(&request.body, request.transaction),
        };
        if resets_session {
            reply.reset_ack();
        }
        match result {
            Err(Stop::Interrupted(Interrupt::Attention)) => {
                self.session.mark_attentions_acknowledged();
                reply.cancelled();
                // Skip `PauseAfter`, which would wait for an attention that has already arrived.
                let fault = fault.filter(|fault| !matches!(fault, Fault::PauseAfter(_)));
                return self.outgoing.reply(reply, fault).is_ok() && self.acknowledge();
            }
            Err(Stop::Interrupted(Interrupt::Gone)) => return false,
            Err(Stop::Interrupted(Interrupt::Killed)) => {
                reply.error(&killed());
                reply.fatal();
                // The client may be gone already.
                let _ = self.outgoing.reply(reply, None);
                return false;
            }
            _ => {}
        }
        self.outgoing.reply(reply, fault).is_ok()
    }
}
