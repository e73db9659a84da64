//! Logs in to a server, over the first transport that works and that the TLS mode allows.
//!
//! The workarounds here are for `mysql_async` 0.37.1 and `mysql_common` 0.37.3.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use mysql_async::{Conn, OptsBuilder};
use pilotman_connect::{Host, Source};
use pilotman_core::Result;
use pilotman_core::unstable::{explain_refusal, logs};
use pilotman_session::ConnectionLimit;
use pilotman_session::unstable::SessionOptionsExt;

use crate::connect::{Connector, IDLE_TIMEOUT_SECONDS, Server};
use crate::failure::{self, catch_panic};
use crate::options::TlsMode;
use crate::statements::LABELS_ATTRIBUTE;
use crate::tls;

/// The largest packet that the driver sends and accepts. If unset, the driver asks the server for the limit.
const MAX_PACKET: usize = 16 << 20;

/// How a connection is encrypted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Plain,
    DriverTls,
    /// TLS through this crate's own relay, for certificates that the driver refuses.
    #[cfg(unix)]
    Tunnel(std::net::SocketAddr),
}

impl Transport {
    /// Returns whether TLS could have caused this error, so that an unencrypted connection might work.
    fn is_tls_failure(self, error: &mysql_async::Error) -> bool {
        match self {
            Self::Plain => false,
            Self::DriverTls => failure::is_tls(error),
            #[cfg(unix)]
            Self::Tunnel(_) => failure::code(error).is_none(),
        }
    }
}

/// Logs out of a connection that is not running a statement. If a connection is only dropped, the server counts it as
/// aborted, and MariaDB logs a warning.
pub(crate) async fn log_out(conn: Conn) {
    if let Err(error) = catch_panic(conn.disconnect()).await {
        logs::debug!(%error, "a session didn't end cleanly");
    }
}

impl Connector {
    /// Opens a connection without checking what kind of server answers.
    pub(crate) async fn log_in(&self, server: &Server) -> Result<Conn> {
        let fallbacks = || self.fallbacks.lock().unwrap_or_else(PoisonError::into_inner);
        let remember = |transport: Option<Transport>| {
            let mut fallbacks = fallbacks();
            fallbacks.retain(|(other, _)| other != server);
            fallbacks.extend(transport.map(|transport| (server.clone(), transport)));
        };
        let mut can_repeat_refused_login = self.mysql.password.is_some();
        let mut password = String::new();
        let remembered = fallbacks().iter().find(|(other, _)| other == server).map(|(_, transport)| *transport);
        if let Some(transport) = remembered {
            match self.log_in_over(server, transport, &mut password).await? {
                Ok(conn) => return Ok(conn),
                Err(error) => can_repeat_refused_login &= !failure::is_access_denied(&error),
            }
            // The server's TLS settings may have changed, so start over.
            remember(None);
        }
        let is_unencrypted = self.mysql.tls == TlsMode::Disable || matches!(server.host, Host::Unix(_));
        let first = if is_unencrypted { Transport::Plain } else { Transport::DriverTls };
        let mut transport = first;
        let mut tls_error = None;
        loop {
            let error = match self.log_in_over(server, transport, &mut password).await? {
                Ok(conn) => {
                    // Don't remember a fallback that followed a failed handshake: one such failure must not turn off
                    // encryption for all later sessions.
                    if transport != first && tls_error.is_none() {
                        remember(Some(transport));
                    }
                    return Ok(conn);
                }
                Err(error) => error,
            };
            transport = match (transport, server.address) {
                #[cfg(unix)]
                (Transport::DriverTls, Some(address)) if failure::is_certificate(&error) => Transport::Tunnel(address),
                // The driver drops a final zero byte from MariaDB's random `ed25519` challenge, so the server refuses
                // one correct login in 256. The error doesn't name the login method, so repeat any refused login once.
                _ if can_repeat_refused_login && failure::is_access_denied(&error) => {
                    can_repeat_refused_login = false;
                    transport
                }
                // Fall back to an unencrypted connection, as other clients do: `Prefer` verifies nothing anyway.
                _ if self.mysql.tls == TlsMode::Prefer && transport.is_tls_failure(&error) => {
                    tls_error = Some(error).filter(|error| !failure::has_no_tls(error));
                    Transport::Plain
                }
                _ => {
                    let is_denied = failure::is_access_denied(&error);
                    let mut error = failure::login_error(&server.host.to_string(), &self.mysql.user_name(), error);
                    if is_denied {
                        error = explain_refusal(error, &password);
                    }
                    // The server may have refused the login only because TLS failed.
                    return Err(match tls_error {
                        Some(cause) if !ConnectionLimit::is_cause_of(&error) => {
                            failure::with_driver_source(error, cause)
                        }
                        _ => error,
                    });
                }
            };
        }
    }

    /// Makes one login attempt, and stores its password in `sent`. The outer error means that a password or certificate
    /// can't be read.
    async fn log_in_over(
        &self,
        server: &Server,
        transport: Transport,
        sent: &mut String,
    ) -> Result<mysql_async::Result<Conn>> {
        let mysql = &self.mysql;
        let options = self.driver_options(server, sent)?;
        Ok(match transport {
            Transport::Plain => catch_panic(Conn::new(options)).await,
            Transport::DriverTls => catch_panic(Conn::new(options.ssl_opts(tls::options(mysql)?))).await,
            #[cfg(unix)]
            Transport::Tunnel(address) => {
                let (Host::Tcp(host, _) | Host::Unix(host)) = &server.host;
                let config = mysql.certificates.config(tls::certificate_check(mysql), rustls::ALL_VERSIONS)?;
                let name = mysql.tls_name.as_ref().unwrap_or(host);
                let tcp_timeout = mysql.sessions.silence_times().tunnel_timeout();
                catch_panic(Box::pin(crate::tunnel::log_in(options, address, name, config, tcp_timeout))).await
            }
        })
    }

    fn driver_options(&self, server: &Server, sent: &mut String) -> Result<OptsBuilder> {
        let mysql = &self.mysql;
        let password = mysql.password.as_ref().map(Source::read).transpose();
        self.is_password_unreadable.store(password.is_err(), Ordering::Relaxed);
        let password = password?;
        *sent = password.clone().unwrap_or_default();
        let keepalive = mysql.sessions.silence_times().keepalive_without_probes();
        let builder = OptsBuilder::default()
            .user(Some(mysql.user_name()))
            .pass(password)
            .db_name(mysql.database.clone())
            .connect_attribute("program_name", mysql.application_name.clone())
            .connect_attribute(LABELS_ATTRIBUTE, self.environment.get()?.labels.as_str())
            .prefer_socket(false)
            .stmt_cache_size(0)
            .tcp_keepalive(Some(keepalive))
            .max_allowed_packet(Some(MAX_PACKET))
            .wait_timeout(Some(IDLE_TIMEOUT_SECONDS));
        Ok(match &server.host {
            Host::Tcp(host, port) => {
                let addresses = server.address.map(|address| vec![address.ip()]);
                builder.ip_or_hostname(host.clone()).resolved_ips(addresses).tcp_port(*port)
            }
            Host::Unix(path) => builder.socket(Some(path.clone())),
        })
    }
}
