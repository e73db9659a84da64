//! Selects the backend from the command line, the environment or the default, and redacts its URL for display.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use pilotman::backend::Finding;
use pilotman::pilotman_core::backend::Identity;
use pilotman::unstable::LocksExt;
use pilotman::{Error, Labels, Locks, plain_url};

use self::connection::Connection;
use crate::exit::{Code, Failure};
use crate::output::say;
use crate::text::escape;

pub(crate) mod connection;
#[cfg(unix)]
pub(crate) mod credentials;
mod default;
mod isolation;
pub(crate) mod kinds;
pub(crate) mod queries;
mod reach;
mod secret;

pub(crate) use default::KIND as DEFAULT_KIND;
#[cfg(unix)]
pub(crate) use isolation::is_in_container;
pub(crate) use pilotman::BACKEND_VARIABLE as VARIABLE;
pub(crate) use reach::Purpose;
#[cfg(unix)]
pub(crate) use secret::mask_arguments;

/// Set in the job's environment when [`VARIABLE`] is withheld because it contains a secret.
pub(crate) const WITHHELD_VARIABLE: &str = "PILOTMAN_BACKEND_WITHHELD";

/// Set in the job's environment if its backend comes from `--backend`. That URL is never passed on: it may contain a
/// secret, and would move the locks of nested calls that rely on their own backend.
pub(crate) const CHOSEN_VARIABLE: &str = "PILOTMAN_BACKEND_CHOSEN";

/// Whether a job inherits [`VARIABLE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inheritance {
    Kept,
    /// The URL contains a secret. [`WITHHELD_VARIABLE`] is set instead, so that a `pilotman` call inside the job
    /// doesn't silently use the default backend.
    Withheld,
    /// The variable doesn't name the backend in use, so the job doesn't inherit it.
    Removed,
}

/// Where the backend's URL came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Argument,
    Environment,
    Default,
}

/// The chosen backend.
#[derive(Clone)]
pub(crate) struct Backend {
    url: String,
    /// The program to record as the holder.
    holder: Option<OsString>,
    pub(crate) origin: Origin,
    /// The directories in which the default backend locks. Empty for any other backend.
    default_directories: Vec<PathBuf>,
    /// The labels that are displayed when this process holds a lock.
    labels: Labels,
}

impl Backend {
    /// Chooses the backend for a subcommand that takes no lock, and prints its warnings. Such a subcommand also works
    /// on a default backend that others refuse, so that an operator can reach the locks there.
    pub(crate) fn choose_and_warn(argument: Option<String>) -> Result<Self, Failure> {
        let backend = Self::choose(argument)?;
        for warning in backend.warning().into_iter().chain(backend.unintended_default().as_ref().map(describe)) {
            say(&format!("warning: {warning}"));
        }
        Ok(backend)
    }

    /// Chooses `argument`, else the environment variable, else this user's lock directory.
    pub(crate) fn choose(argument: Option<String>) -> Result<Self, Failure> {
        if let Some(url) = argument {
            return Ok(Self::new(plain_url(&url), Origin::Argument));
        }
        match env::var(VARIABLE).map(|value| plain_url(&value)) {
            Ok(url) if !url.is_empty() => Ok(Self::new(url, Origin::Environment)),
            Err(env::VarError::NotUnicode(_)) => {
                Err(Failure::new(Code::Misconfigured, format!("{VARIABLE} is not valid UTF-8; percent-encode the URL")))
            }
            Err(env::VarError::NotPresent) if env::var_os(WITHHELD_VARIABLE).is_some() => Err(Failure::new(
                Code::Misconfigured,
                format!(
                    "the outer job's {VARIABLE} contains a password, so it was not inherited; pass --backend \
                     URL, or replace the password with password-file=PATH"
                ),
            )),
            _ => {
                let location = default::Location::find()?;
                #[cfg(unix)]
                location.prepare();
                Ok(Self::at(location))
            }
        }
    }

    /// Returns the default backend, without creating a directory.
    #[cfg(unix)]
    pub(crate) fn find_default() -> Result<Self, Failure> {
        default::Location::find().map(Self::at)
    }

    fn new(url: String, origin: Origin) -> Self {
        Self { url, holder: None, origin, default_directories: Vec::new(), labels: Labels::new() }
    }

    fn at(location: default::Location) -> Self {
        Self { default_directories: location.directories_in_use(), ..Self::new(location.url, Origin::Default) }
    }

    /// Chooses the backend for a job, and fails if it can't serve `purpose`. A backend that can record `program` as the
    /// holder does so.
    pub(crate) fn choose_for_job(
        argument: Option<String>,
        purpose: Purpose,
        program: &OsStr,
        labels: Labels,
    ) -> Result<Self, Failure> {
        let mut backend = Self::choose(argument)?;
        backend.check_reach(purpose)?;
        backend.holder = Some(program.to_owned());
        backend.labels = labels;
        Ok(backend)
    }

    /// Returns the URL with the options that record the holder.
    fn full_url(&self) -> String {
        match &self.holder {
            Some(program) => default::with_holder(self.url.clone(), program),
            None => self.url.clone(),
        }
    }

    /// Returns whether `argument` or the environment names a backend. Choosing the default one may create a directory.
    #[cfg(unix)]
    pub(crate) fn is_named(argument: Option<&str>) -> bool {
        argument.is_some() || env::var_os(VARIABLE).is_some_and(|url| !plain_url(&url.to_string_lossy()).is_empty())
    }

    /// Returns whether the locks are on this machine, without opening the backend.
    pub(crate) fn is_local(&self) -> bool {
        pilotman::unstable::is_local_url(&self.url)
    }

    pub(crate) fn connect(&self) -> Result<Connection, Failure> {
        let mut connection = Connection::from(pilotman::blocking::Locks::from(self.open()?));
        connection.report_warnings();
        Ok(connection)
    }

    /// Creates the locks, without any traffic.
    pub(crate) fn open(&self) -> Result<Locks, Failure> {
        let waivers = pilotman::unstable::waivers_from_env()?;
        let open = |url: &str| {
            let builder = waivers.iter().copied().fold(Locks::builder(), pilotman::Builder::allow);
            let locks = builder.use_url(url).labels(self.labels.clone()).build();
            locks
                .map_err(|error| Failure::from(advise_install(error, url, &install_source(|name| env::var(name).ok()))))
        };
        let url = self.full_url();
        open(&url).map_err(|Failure { code, message, .. }| {
            let message = secret::scrub_error(&url, message, |url| Some(open(url).err()?.message));
            Failure::new(code, format!("the URL {}: {message}", self.origin()))
        })
    }

    /// Returns a warning if other users can read a secret, or if Windows redirects the default directory.
    pub(crate) fn warning(&self) -> Option<String> {
        match self.origin {
            Origin::Argument if secret::contains_secret(&self.url) => Some(format!(
                "the URL contains a password, and other users can read command lines; set {VARIABLE} instead"
            )),
            Origin::Default if cfg!(windows) && default::is_redirected(&self.url) => Some(format!(
                "this call runs in a Store application with a private AppData, so its locks don't exclude other jobs; \
                 set {VARIABLE} to a directory outside AppData"
            )),
            _ => None,
        }
    }

    /// Decides whether the job inherits [`VARIABLE`]. The variable must name this backend and contain no secret.
    pub(crate) fn inheritance(&self) -> Inheritance {
        match self.origin {
            Origin::Environment if secret::contains_secret(&self.url) => Inheritance::Withheld,
            Origin::Environment => Inheritance::Kept,
            Origin::Argument | Origin::Default => Inheritance::Removed,
        }
    }

    /// Returns the URL without secrets. Keeps the options only if the URL has neither a host nor a path, because the
    /// options then name the server.
    #[cfg(feature = "top")]
    pub(crate) fn server(&self) -> String {
        let shown = secret::redact(&self.url);
        match shown.split_once('?') {
            Some((server, _)) if !server.ends_with("//") => server.to_owned(),
            _ => shown,
        }
    }

    /// Returns where `locks`, which this backend has opened, are. If the backend doesn't say, the whole URL does.
    pub(crate) fn identity(&self, locks: &Locks) -> pilotman::Result<Identity> {
        let identity = locks.identity(&self.url)?;
        let is_unknown = identity.servers.is_empty() && !locks.capabilities().local;
        Ok(if is_unknown { Identity::of(secret::redact(&self.url)) } else { identity })
    }

    /// Returns whether `locks` need a server, but don't know which.
    #[cfg(unix)]
    pub(crate) fn lacks_server(&self, locks: &Locks) -> pilotman::Result<bool> {
        let capabilities = locks.capabilities();
        Ok(capabilities.cross_process && !capabilities.local && locks.identity(&self.url)?.servers.is_empty())
    }

    /// Returns the URL without secrets, and its origin. Use it only for a valid URL: an invalid one may have secrets
    /// where redaction misses them.
    pub(crate) fn shown(&self) -> String {
        format!("{} {}", secret::redact(&self.full_url()), self.origin())
    }

    /// Like [`Self::shown`], without the origin and the options that the command adds.
    #[cfg(unix)]
    pub(crate) fn shown_url(&self) -> String {
        match self.url.split_once('?') {
            Some((directory, _)) if self.origin == Origin::Default => directory.to_owned(),
            _ => secret::redact(&self.url),
        }
    }

    fn origin(&self) -> &'static str {
        match self.origin {
            Origin::Argument => "from --backend",
            Origin::Environment => "from PILOTMAN_BACKEND",
            Origin::Default => "of the default backend",
        }
    }
}

/// Returns a backend's warning with its advice, on one line.
pub(crate) fn describe(warning: &Finding) -> String {
    escape(&warning.advice.iter().fold(warning.what.clone(), |what, advice| what + "; " + advice))
}

/// Returns the command that installs `pilotman` with its default features.
pub(crate) fn install_command() -> String {
    format!("cargo install {}", install_source(|name| env::var(name).ok()))
}

/// Returns the source for `cargo install`. Under `cargo run` this is the checkout, which may be newer than the
/// published package.
fn install_source(variable: impl Fn(&str) -> Option<String>) -> String {
    match (variable("CARGO_PKG_NAME"), variable("CARGO_MANIFEST_DIR")) {
        (Some(name), Some(path)) if name == env!("CARGO_PKG_NAME") => format!("--path {path}"),
        _ => env!("CARGO_PKG_NAME").into(),
    }
}

/// Replaces the advice with an install command if this build lacks the backend. The library's own advice (`cargo add`)
/// doesn't help a user of the command.
fn advise_install(error: Error, url: &str, source: &str) -> Error {
    match pilotman::unstable::missing_feature(url) {
        Some(feature) => error.with_advice(format!("`cargo install {source} --features {feature}` adds it")),
        None => error,
    }
}

#[cfg(all(test, not(feature = "oracle")))]
mod tests {
    use super::*;

    #[test]
    fn missing_backend_names_command_that_installs_it() {
        let url = "oracle://app:s3cret@h/SHOP";
        let message = advise_install(pilotman::Locks::open(url).unwrap_err(), url, "pilotman-cli").to_string();
        assert!(message.ends_with("; `cargo install pilotman-cli --features oracle` adds it"), "{message}");
        let cargo_env =
            |name: &str| Some(if name == "CARGO_PKG_NAME" { "pilotman-cli" } else { "/src/cli" }.to_owned());
        assert_eq!(
            (install_source(cargo_env), install_source(|_| None)),
            ("--path /src/cli".to_owned(), "pilotman-cli".to_owned())
        );
        assert_eq!(advise_install(Error::misconfigured("else"), "os://", "pilotman-cli").to_string(), "else");
    }
}
