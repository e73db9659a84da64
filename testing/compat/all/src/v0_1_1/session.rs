//! What 0.1.1 added to `pilotman-session`.

use std::fmt::{Debug, Display};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{future, implements, local_future, typed};
use pilotman_core::address::{Address, Query, UrlOption};
use pilotman_core::backend::{BoxFuture, DirectBackend, Environment, Finding, RecordKey};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::{Error, Fence, Result};
use pilotman_session::{
    Attempted, CachedStatement, CertificateCheck, Certificates, Driver, EnvironmentCell, Granted, Host, ObjectNames,
    Request, Session, SessionOptions, Sessions, Source, Stop, TokenFloor, Tokens,
};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, SupportedProtocolVersion};

pub mod exports {
    pub use pilotman_session::SessionFactory;
    pub use pilotman_session::catch_panic;
}

pub fn cached_statement() {
    implements!(CachedStatement<u8>: Debug + Default);
}

pub fn cached_statement_get<T>(this: &CachedStatement<T>) {
    typed::<Option<&T>>(<CachedStatement<T>>::get(this));
}

pub fn cached_statement_is_due<T>(this: &mut CachedStatement<T>) {
    typed::<bool>(<CachedStatement<T>>::is_due(this));
}

pub fn cached_statement_set<T>(this: &mut CachedStatement<T>, prepared: std::result::Result<T, impl Display>) {
    typed::<()>(<CachedStatement<T>>::set(this, prepared));
}

pub fn certificate_check() {
    implements!(CertificateCheck: Clone + Copy + Debug + Eq + PartialEq);
    let _ = |value: CertificateCheck| match value {
        CertificateCheck::Nothing => {}
        CertificateCheck::Authority => {}
        CertificateCheck::AuthorityAndName => {}
        _ => {}
    };
}

pub fn certificates() {
    implements!(Certificates: Clone + Debug + Default);
    let _: fn(&Certificates) -> &Option<Source<Vec<u8>>> = |value| &value.authorities;
    let _: fn(&Certificates) -> &bool = |value| &value.with_system;
    let _: fn(&Certificates) -> &Option<Source<(Vec<u8>, Vec<u8>)>> = |value| &value.client;
    let _: fn(&Certificates, CertificateCheck, &[&'static SupportedProtocolVersion]) -> Result<ClientConfig> =
        Certificates::config;
    let _: fn(&Certificates) -> Result<Vec<CertificateDer<'static>>> = Certificates::trusted;
}

#[derive(Clone, Debug)]
pub struct ForwardDriver<Inner>(pub Inner);

impl<Inner: Driver> Driver for ForwardDriver<Inner> {
    type Session = Inner::Session;

    fn allows_inline(&self) -> bool {
        <Inner as Driver>::allows_inline(&self.0)
    }

    fn connect(&self) -> BoxFuture<'_, Result<Self::Session>> {
        <Inner as Driver>::connect(&self.0)
    }
}

pub fn environment_cell() {
    implements!(EnvironmentCell: Debug + Default);
    let _: fn(&EnvironmentCell) -> Result<&Environment> = EnvironmentCell::get;
    let _: fn(&EnvironmentCell) -> Time = EnvironmentCell::now;
    let _: fn(&EnvironmentCell) -> u64 = EnvironmentCell::random;
    let _: fn(&EnvironmentCell, Environment) = EnvironmentCell::set;
    let _: fn(&EnvironmentCell, Duration) -> Result<Sleep> = EnvironmentCell::sleep;
}

pub fn environment_cell_within<T>(
    this: &EnvironmentCell,
    limit: Duration,
    work: impl Future<Output = Result<T>>,
    timeout_error: impl FnOnce() -> Error,
) {
    local_future::<Result<T>>(EnvironmentCell::within::<T>(this, limit, work, timeout_error));
}

pub fn host() {
    implements!(Host: Clone + Debug + Display + Eq + PartialEq);
    let _ = |value: Host| match value {
        Host::Tcp(value_0, value_1) => typed::<(String, u16)>((value_0, value_1)),
        Host::Unix(value) => typed::<String>(value),
    };
}

pub fn object_names() {
    implements!(ObjectNames: Clone + Copy + Debug);
    let _ = |max_length: usize, allows: fn(char) -> bool, quotes: [char; 2], advice: &'static str| ObjectNames {
        max_length,
        allows,
        quotes,
        advice,
    };
    let _: fn(&ObjectNames, &str, String) -> Result<String> = ObjectNames::check;
    let _: fn(&ObjectNames, &str) -> String = ObjectNames::quote;
}

#[derive(Clone, Debug)]
pub struct ForwardRequest<Inner>(pub Inner);

impl<Inner: Request> Request for ForwardRequest<Inner> {
    type Key = Inner::Key;

    fn can_join(&self, other: &Self) -> bool {
        <Inner as Request>::can_join(&self.0, &other.0)
    }

    fn key(&self) -> &Self::Key {
        <Inner as Request>::key(&self.0)
    }

    fn needs_token(&self) -> bool {
        <Inner as Request>::needs_token(&self.0)
    }
}

const _: &[UrlOption] = pilotman_session::SESSION_OPTIONS;

const _: &str = pilotman_session::STANDBY_ADVICE;

#[derive(Clone, Debug)]
pub struct ForwardSession<Inner>(pub Inner);

impl<Inner: Session> Session for ForwardSession<Inner> {
    type Cookie = Inner::Cookie;

    type Request = Inner::Request;

    fn attempts_at_once(&self) -> usize {
        <Inner as Session>::attempts_at_once(&self.0)
    }

    fn check_idle(&mut self) -> impl Future<Output = Result<()>> + Send {
        <Inner as Session>::check_idle(&mut self.0)
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        <Inner as Session>::closed(&self.0)
    }

    fn complete_wait(
        &mut self,
        request: &Self::Request,
        granted: Granted<Self::Cookie>,
    ) -> impl Future<Output = Result<Granted<Self::Cookie>>> + Send {
        <Inner as Session>::complete_wait(&mut self.0, request, granted)
    }

    fn end(self) -> impl Future<Output = ()> + Send {
        <Inner as Session>::end(self.0)
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        <Inner as Session>::end_remotely(&self.0)
    }

    fn is_usable(&self) -> bool {
        <Inner as Session>::is_usable(&self.0)
    }

    fn lock(
        &mut self,
        request: &Self::Request,
        stop: Stop,
    ) -> impl Future<Output = Result<Option<Granted<Self::Cookie>>>> + Send {
        <Inner as Session>::lock(&mut self.0, request, stop)
    }

    fn mint(&mut self, request: &Self::Request) -> impl Future<Output = Result<u64>> + Send {
        <Inner as Session>::mint(&mut self.0, request)
    }

    fn ping(&mut self) -> impl Future<Output = Result<()>> + Send {
        <Inner as Session>::ping(&mut self.0)
    }

    fn try_lock(
        &mut self,
        request: &Self::Request,
        held: &[Self::Cookie],
    ) -> impl Future<Output = Result<Attempted<Self::Cookie>>> + Send {
        <Inner as Session>::try_lock(&mut self.0, request, held)
    }

    fn try_lock_each(
        &mut self,
        requests: &[(Self::Request, Vec<Self::Cookie>)],
    ) -> impl Future<Output = Vec<Result<Attempted<Self::Cookie>>>> + Send {
        <Inner as Session>::try_lock_each(&mut self.0, requests)
    }

    fn unlock(&mut self, holds: &[(Self::Request, Self::Cookie)]) -> impl Future<Output = Result<Vec<bool>>> + Send {
        <Inner as Session>::unlock(&mut self.0, holds)
    }
}

pub fn session_options() {
    let _: fn(&SessionOptions) -> u64 = SessionOptions::claim_seconds;
}

pub fn sessions_direct<D: Driver>(this: &Sessions<D>) {
    typed::<Option<&dyn DirectBackend>>(<Sessions<D>>::direct(this));
}

pub fn sessions_until_holds_end<D: Driver, F>(this: &Sessions<D>, advice: &'static str, find_holder: F)
where
    F: for<'a> FnOnce(&'a mut D::Session) -> BoxFuture<'a, Result<Option<String>>> + Clone + Send + 'static,
{
    future::<Result<()>>(<Sessions<D>>::until_holds_end::<F>(this, advice, find_holder));
}

pub fn source() {
    implements!(Source<u8>: Clone + Debug);
}

pub fn source_asked<T>(ask: impl Fn() -> Result<T> + Send + Sync + 'static) {
    typed::<Source<T>>(<Source<T>>::asked(ask));
}

pub fn source_given<T>(value: T)
where
    T: Clone + Send + Sync + 'static,
{
    typed::<Source<T>>(<Source<T>>::given(value));
}

pub fn source_read<T>(this: &Source<T>) {
    typed::<Result<T>>(<Source<T>>::read(this));
}

pub fn token_floor() {
    implements!(TokenFloor: Clone + Copy + Debug);
    let _: fn(TokenFloor) -> u64 = TokenFloor::least;
}

pub fn tokens() {
    implements!(Tokens: Debug + Default);
    let _: fn(&Tokens, u64, TokenFloor) -> Option<u64> = Tokens::accept;
    let _: fn(&Tokens, Finding) -> Finding = Tokens::finding;
    let _: fn(&Tokens, u64) -> TokenFloor = Tokens::floor;
    let _: fn(&Tokens, u64) -> u64 = Tokens::raised;
    let _: fn(&Tokens) = Tokens::record_gap;
}

pub fn allow_inline(work: impl Future<Output = ()> + Send + 'static) {
    future::<()>(pilotman_session::allow_inline(work));
}

pub fn connect_any<S, F>(
    clock: &Arc<dyn Clock>,
    hosts: &[Host],
    limit: Duration,
    open: impl Fn(Host, Option<SocketAddr>) -> F + Clone + Send + Sync + 'static,
) where
    S: Send + 'static,
    F: Future<Output = Result<S>> + Send + 'static,
{
    future::<Result<S>>(pilotman_session::connect_any::<S, F>(clock, hosts, limit, open));
}

pub fn connect_timed_out(host: &impl Display, limit: Duration) {
    typed::<Error>(pilotman_session::connect_timed_out(host, limit));
}

pub fn database_in_path() {
    let _: fn(&Address) -> Result<Option<String>> = pilotman_session::database_in_path;
}

pub fn fence_check_length() {
    let _: fn(usize, usize, &str) -> Result<()> = pilotman_session::fence::check_length;
}

pub fn fence_missing_table() {
    let _: fn(&str) -> Error = pilotman_session::fence::missing_table;
}

pub fn fence_signed_token() {
    let _: fn(&Fence) -> Result<i64> = pilotman_session::fence::signed_token;
}

pub fn first_success<T, U, F>(
    clock: &Arc<dyn Clock>,
    items: impl IntoIterator<Item = T>,
    head_start: Duration,
    attempt: impl Fn(T) -> F,
) where
    U: Send + 'static,
    F: Future<Output = Result<U>> + Send + 'static,
{
    local_future::<Option<Result<U>>>(pilotman_session::first_success::<T, U, F>(clock, items, head_start, attempt));
}

pub fn from_hex() {
    let _: fn(&str) -> Option<Vec<u8>> = pilotman_session::from_hex;
}

pub fn hex() {
    let _: fn(&[u8]) -> String = pilotman_session::hex;
}

pub fn host_and_port() {
    let _: fn(&str, u16) -> Result<(&str, u16), &'static str> = pilotman_session::host_and_port;
}

pub fn install_crypto_provider() {
    let _: fn() = pilotman_session::install_crypto_provider;
}

pub fn record_id() {
    let _: fn(&RecordKey) -> String = pilotman_session::record_id;
}

pub fn take_sessions() {
    let _: fn(&mut Query) -> Result<SessionOptions> = pilotman_session::take_sessions;
}
