//! The macros that 0.1.1 offers to backends.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::address::UrlOption;
use pilotman_core::backend::{Backend, BoxFuture, Environment, Prepared};
use pilotman_core::{Capabilities, LockOptions, NameRule, Result, Target};
use pilotman_session::{Certificates, Driver, Session, SessionOptions, Sessions};

pilotman_core::url_options! {
    /// All options.
    pub const OPTIONS;
    /// With two names and a default.
    pub TIMEOUT = "connect-timeout" | "timeout", default "5 s";
    /// With neither.
    PREFIX = "prefix";
}

const _: [UrlOption; 2] = [TIMEOUT, PREFIX];

pub struct TlsMode;

pub struct Options {
    pub user: Option<String>,
    pub database: Option<String>,
    pub application_name: String,
    pub tls: TlsMode,
    pub tls_name: Option<String>,
    pub certificates: Certificates,
    pub connect_timeout: Duration,
    pub names: NameRule,
    pub prefix: String,
    pub dotnet_rw: bool,
    pub sessions: SessionOptions,
}

impl Options {
    pilotman_session::option_setters! {
        /// A setter can have a comment.
        user,
        database,
        application_name,
        tls,
        tls_name,
        ca,
        ca_from,
        client_certificate,
        client_certificate_from,
        connect_timeout,
        names,
        prefix,
        dotnet_rw,
        sessions,
    }
}

/// A backend that has only the methods that the macro leaves to it.
pub struct OnSessions<D: Driver> {
    pub sessions: Sessions<D>,
    pub rest: Arc<dyn Backend>,
}

impl<D: Driver> std::fmt::Debug for OnSessions<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.rest.fmt(f)
    }
}

impl<D: Driver> Backend for OnSessions<D> {
    pilotman_session::delegate_to_sessions!(<D::Session as Session>::Request);

    fn kind(&self) -> &'static str {
        self.rest.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.rest.capabilities()
    }

    fn start(&self, environment: Environment) {
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.rest.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.rest.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.rest.check()
    }
}
