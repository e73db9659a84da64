//! Decides what TLS checks if no mode is set.
//!
//! A user who names an authority, or sets libpq's variables, expects a check. These can only make the mode stricter
//! than the default. libpq's manual describes the modes under [SSL Support].
//!
//! [SSL Support]: https://www.postgresql.org/docs/15/libpq-ssl.html

use std::env;
use std::path::{Path, PathBuf};

use pilotman_connect::{CertificateCheck, Source};
use pilotman_core::address::Reloadable;
use pilotman_core::address::tls::MAX_PEM_SIZE;

use crate::options::{Postgres, TlsMode};

const MODE_VARIABLE: &str = "PGSSLMODE";
const AUTHORITY_VARIABLE: &str = "PGSSLROOTCERT";

/// The setting that has decided the TLS mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsOrigin {
    Default,
    Mode,
    Variable,
    Authority,
    ChannelBinding,
}

impl TlsOrigin {
    /// Returns the setting's name, for errors.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Default | Self::Mode => "sslmode",
            Self::Variable => MODE_VARIABLE,
            Self::Authority => "ca-file",
            Self::ChannelBinding => "channel_binding",
        }
    }
}

impl Postgres {
    /// Returns the options with the mode that the other options and the environment imply.
    pub(crate) fn with_implied_tls(mut self) -> Self {
        if self.tls_origin == TlsOrigin::Default {
            match (mode_in_environment(), self.certificates.authorities.is_some()) {
                (Some(TlsMode::VerifyFull), true) => self.imply(TlsMode::VerifyFull, TlsOrigin::Variable),
                (_, true) => self.imply(TlsMode::VerifyCa, TlsOrigin::Authority),
                (Some(mode), false) => self.follow_environment(mode),
                (None, false) => {}
            }
        }
        if self.requires_channel_binding && self.tls == TlsMode::Prefer {
            self.imply(TlsMode::Require, TlsOrigin::ChannelBinding);
        }
        // Anybody can get a certificate from the system's authorities, so only its name identifies the server.
        if self.tls == TlsMode::VerifyCa && self.certificates.authorities.is_none() {
            self.tls = TlsMode::VerifyFull;
        }
        self
    }

    fn imply(&mut self, mode: TlsMode, origin: TlsOrigin) {
        self.tls = mode;
        self.tls_origin = origin;
    }

    /// Applies the mode of the environment, with the authorities that libpq would trust.
    fn follow_environment(&mut self, mode: TlsMode) {
        self.imply(mode, TlsOrigin::Variable);
        let verifies = mode != TlsMode::Require;
        match variable(AUTHORITY_VARIABLE) {
            Some(word) if word == "system" => self.tls = TlsMode::VerifyFull,
            // sqlx takes the certificate itself in this variable.
            Some(pem) if pem.contains("-----BEGIN ") => {
                self.certificates.authorities = Some(Source::given(pem.into_bytes()));
            }
            // With `require`, libpq checks the certificate only if the file exists.
            Some(path) if verifies || Path::new(&path).exists() => self.trust_file(path),
            None if verifies => {
                if let Some(path) = default_authority_file().filter(|path| path.exists()) {
                    self.trust_file(path.display().to_string());
                }
            }
            _ => {}
        }
    }

    /// The file is first read in a handshake, so a Unix socket works without it.
    fn trust_file(&mut self, path: String) {
        let file = Reloadable::file(AUTHORITY_VARIABLE, path, MAX_PEM_SIZE);
        self.certificates.authorities = Some(Source::asked(move || file.read()));
    }

    /// Returns how strictly the server's certificate is verified.
    pub(crate) fn certificate_check(&self) -> CertificateCheck {
        let has_authority = self.certificates.authorities.is_some();
        match self.tls {
            TlsMode::VerifyFull => CertificateCheck::AuthorityAndName,
            TlsMode::VerifyCa => CertificateCheck::Authority,
            TlsMode::Require if has_authority => CertificateCheck::Authority,
            // A login is bound to the certificate, which anybody can copy.
            TlsMode::Require if self.requires_channel_binding => CertificateCheck::Key,
            TlsMode::Require | TlsMode::Prefer | TlsMode::Disable => CertificateCheck::Nothing,
        }
    }
}

/// Returns the value of a variable, unless it is unset or empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the mode that the environment asks for, if it is stricter than the default.
fn mode_in_environment() -> Option<TlsMode> {
    match variable(MODE_VARIABLE)?.trim().to_ascii_lowercase().replace('_', "-").as_str() {
        "disable" | "allow" | "prefer" => None,
        "verify-ca" => Some(TlsMode::VerifyCa),
        "verify-full" => Some(TlsMode::VerifyFull),
        // Other clients share the variable, and have modes of their own, such as Node's `no-verify`.
        _ => Some(TlsMode::Require),
    }
}

/// Returns where libpq looks for the authorities if no file is named.
fn default_authority_file() -> Option<PathBuf> {
    if cfg!(windows) {
        Some(PathBuf::from(env::var_os("APPDATA")?).join("postgresql/root.crt"))
    } else {
        Some(env::home_dir()?.join(".postgresql/root.crt"))
    }
}
