//! Handles the connection handshake: PRELOGIN, TLS and LOGIN7.

use std::io;
use std::net::TcpStream;

use crate::engine::error::{login_failed, no_database};
use crate::engine::server::Server;
use crate::engine::session::Identity;
use crate::engine::settings::Settings;
use crate::wire::bytes::malformed;
use crate::wire::login::{self, Login};
use crate::wire::packet::{INITIAL_PACKET_SIZE, Kind};
use crate::wire::prelogin::{self, Encryption};
use crate::wire::tokens::{Reply, SqlError};
use crate::wire::transport::{Receiver, Sender};

/// The first byte of a TLS handshake record. If a connection starts with it, the client speaks TDS 8.
const TLS_HANDSHAKE: u8 = 0x16;

/// The TDS versions that drivers ask for: 7.4, two revisions of 7.3, and 7.2.
const TDS_VERSIONS: [u32; 4] = [0x7400_0004, 0x730b_0003, 0x730a_0003, 0x7209_0002];

/// The minimum packet size.
const MIN_PACKET_SIZE: usize = 512;

/// A login that was accepted.
#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) identity: Identity,
    pub(super) packet_size: usize,
    /// The login reply. The caller sends it, because its packet header needs the id of the session, which doesn't
    /// exist yet.
    pub(super) login_reply: Vec<u8>,
}

/// Runs the handshake. Returns `None` if the login is refused or the client disconnects.
pub(super) fn accept(
    server: &Server,
    receiver: &mut Receiver,
    sender: &mut Sender,
    stream: &TcpStream,
) -> io::Result<Option<Accepted>> {
    let mut first = [0];
    if stream.peek(&mut first)? == 0 {
        return Ok(None);
    }
    let is_tds_8 = first[0] == TLS_HANDSHAKE;
    if is_tds_8 {
        receiver.encrypt_directly(&server.tls)?;
    }
    let Some(message) = receiver.message()? else { return Ok(None) };
    if message.kind != Kind::PreLogin {
        return Err(malformed("the first message isn't PRELOGIN"));
    }
    let client = prelogin::parse(&message.body)?;
    let settings = server.settings();
    let negotiated = settings.encryption.answer(client.encryption);
    sender.message(Kind::Reply, 0, INITIAL_PACKET_SIZE, &prelogin::answer(negotiated, client.federated))?;
    if !is_tds_8 && negotiated != Encryption::NotSupported {
        receiver.encrypt(&server.tls, sender)?;
    }
    let Some(message) = receiver.message()? else { return Ok(None) };
    if message.kind != Kind::Login {
        return Err(malformed("the message after PRELOGIN isn't LOGIN7"));
    }
    let login = login::parse(&message.body)?;
    let is_fully_encrypted = is_tds_8 || matches!(negotiated, Encryption::On | Encryption::Required);
    if !is_fully_encrypted {
        receiver.disable_tls();
    }
    process_login(server, &settings, login, is_fully_encrypted, sender)
}

fn process_login(
    server: &Server,
    settings: &Settings,
    login: Login,
    encrypted: bool,
    sender: &mut Sender,
) -> io::Result<Option<Accepted>> {
    server.log(0, format!("LOGIN {} TO {}", login.user, login.database));
    let size = usize::try_from(login.packet_size).unwrap_or(0);
    // A size of 0 asks for the default. TDS allows at most 32,767 bytes.
    let packet_size = if size == 0 { INITIAL_PACKET_SIZE } else { size }.clamp(MIN_PACKET_SIZE, 32_767);
    match authenticate(settings, &login) {
        Err(errors) => {
            let mut reply = Reply::default();
            for error in &errors {
                reply.error(error);
            }
            reply.done(None);
            sender.message(Kind::Reply, 0, INITIAL_PACKET_SIZE, &reply.finish().0)?;
            Ok(None)
        }
        Ok((name, database)) => {
            let login_reply = login_reply(settings, &login, &database, packet_size);
            let Login { host, program, .. } = login;
            let identity = Identity { login: name, host, program, database, encrypted };
            Ok(Some(Accepted { identity, packet_size, login_reply }))
        }
    }
}

fn login_reply(settings: &Settings, login: &Login, database: &str, packet_size: usize) -> Vec<u8> {
    let mut reply = Reply::default();
    reply.database(database, "master");
    let changed = |number: i32, message: String| SqlError::new(number, message).class(0).state(2);
    reply.info(&changed(5701, format!("Changed database context to '{database}'.")));
    reply.collation();
    reply.language();
    reply.info(&changed(5703, "Changed language setting to us_english.".to_owned()));
    let version = TDS_VERSIONS.into_iter().find(|version| *version <= login.version).unwrap_or(TDS_VERSIONS[0]);
    reply.login_ack(version);
    reply.packet_size(packet_size, INITIAL_PACKET_SIZE);
    if login.token.is_some() {
        reply.federated_ack();
    }
    if let Some((host, port)) = &settings.route {
        reply.redirect(host, *port);
    }
    reply.done(None);
    reply.finish().0
}

/// Authenticates a login. Returns the user's name and the database to use, or the errors to send.
fn authenticate(settings: &Settings, login: &Login) -> Result<(String, String), Vec<SqlError>> {
    if let Some(error) = &settings.login_failure {
        return Err(vec![error.clone()]);
    }
    let (name, allowed_databases) = match &login.token {
        Some(token) => match settings.tokens.get(token) {
            Some(name) => (name.clone(), None),
            None => return Err(vec![login_failed("<token-identified principal>")]),
        },
        None if login.integrated => {
            let message = "Login failed. The login is from an untrusted domain and cannot be used with Integrated authentication.";
            return Err(vec![SqlError::new(18452, message).class(14)]);
        }
        None => {
            let found = settings.users.iter().find(|(name, _)| name.eq_ignore_ascii_case(&login.user));
            match found {
                Some((name, user)) if user.password == login.password => (name.clone(), user.databases.clone()),
                _ => return Err(vec![login_failed(&login.user)]),
            }
        }
    };
    let requested_database = if login.database.is_empty() {
        allowed_databases
            .as_ref()
            .and_then(|allowed_databases| allowed_databases.first())
            .or(settings.databases.first())
            .cloned()
            .unwrap_or_default()
    } else {
        login.database.clone()
    };
    let known = settings.databases.iter().find(|known| known.eq_ignore_ascii_case(&requested_database));
    let is_allowed = |database: &String| {
        allowed_databases.as_ref().is_none_or(|allowed_databases| allowed_databases.contains(database))
    };
    match known {
        Some(database) if is_allowed(database) => Ok((name, database.clone())),
        _ => Err(vec![no_database(&requested_database), login_failed(&name)]),
    }
}
