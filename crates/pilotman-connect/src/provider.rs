//! Chooses the crypto provider of rustls.
//!
//! This crate enables no provider. If a program's rustls is built with two, it has no default, and every client that
//! names none panics. So the choice belongs to the program, and so does the process-wide default.

use std::sync::Arc;

use pilotman_core::{Error, Result};
use rustls::crypto::CryptoProvider;

const ADVICE: &str = "enable pilotman's Cargo feature `tls`";

/// Returns the provider that the program has installed, or else the one that its rustls is built with. If rustls has
/// both, that is aws-lc-rs. Installs nothing.
///
/// # Errors
///
/// `Misconfigured` if there is none.
pub fn crypto_provider() -> Result<Arc<CryptoProvider>> {
    let provider = CryptoProvider::get_default().cloned().or_else(|| built_in_provider().map(Arc::new));
    provider.ok_or_else(|| Error::misconfigured("this program has no crypto provider for TLS").with_advice(ADVICE))
}

/// Checks that there is a [provider](crypto_provider). Call it before each connection that may use TLS. Otherwise a
/// program would pass its tests on a server without TLS, and fail in production.
///
/// `without_tls` is the part of a URL that turns TLS off, such as `sslmode=disable`.
///
/// # Errors
///
/// `Misconfigured` if there is none.
pub fn require_crypto_provider(without_tls: &str) -> Result<()> {
    match crypto_provider() {
        Ok(_) => Ok(()),
        Err(error) => Err(error.with_advice(format!("{ADVICE}, or turn TLS off with {without_tls}"))),
    }
}

/// Makes the [provider](crypto_provider) the process-wide default, if there is one. This makes the program's own
/// `install_default()` fail, so call it only for a driver that takes no provider.
pub fn install_crypto_provider() {
    if CryptoProvider::get_default().is_none()
        && let Some(provider) = built_in_provider()
    {
        // This fails if another thread has just installed a provider. That provider works too.
        let _ = provider.install_default();
    }
}

/// Returns a provider that the features of rustls include.
///
/// `cfg` can't test another crate's features, and rustls 0.23 either installs its choice or panics. But it has a
/// provider's module only with that feature. The import then shadows the fallback module of the same name.
#[allow(unused_imports, clippy::wildcard_imports, clippy::useless_conversion, reason = "depends on those features")]
#[allow(deprecated, reason = "rustls advises against ring, but the program has chosen it")]
fn built_in_provider() -> Option<CryptoProvider> {
    use rustls::crypto::*;

    let preferred: Option<CryptoProvider> = aws_lc_rs::default_provider().into();
    preferred.or_else(|| ring::default_provider().into())
}

/// The fallback for a provider that rustls is built without.
#[allow(dead_code, reason = "rustls may have both providers")]
mod missing {
    pub(super) fn default_provider() -> Option<super::CryptoProvider> {
        None
    }
}

#[allow(unused_imports, reason = "rustls may have either provider")]
use self::{missing as aws_lc_rs, missing as ring};
