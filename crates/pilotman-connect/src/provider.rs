//! Chooses the crypto provider of rustls. The process-wide default belongs to the program.

use std::sync::Arc;

use pilotman_core::{Error, Result};
use rustls::crypto::CryptoProvider;

/// Returns the provider that the program has installed, or else aws-lc-rs. Installs nothing.
///
/// # Errors
///
/// `Misconfigured` if none is installed in a build with `--cfg pilotman_no_tls_provider`.
pub fn crypto_provider() -> Result<Arc<CryptoProvider>> {
    CryptoProvider::get_default().cloned().or_else(|| own_provider().map(Arc::new)).ok_or_else(|| {
        Error::misconfigured("TLS needs a crypto provider, and this build has none (pilotman_no_tls_provider)")
            .with_advice("call rustls::crypto::ring::default_provider().install_default() at the start of main")
            .no_effect(true)
    })
}

/// Installs aws-lc-rs as the process-wide provider if there is none. This makes the program's own `install_default()`
/// fail, so call it only for a driver that takes no provider. Does nothing with `--cfg pilotman_no_tls_provider`.
pub fn install_crypto_provider() {
    if CryptoProvider::get_default().is_none()
        && let Some(provider) = own_provider()
    {
        // This fails if another thread has just installed a provider. That provider works too.
        let _ = provider.install_default();
    }
}

#[cfg(not(pilotman_no_tls_provider))]
fn own_provider() -> Option<CryptoProvider> {
    Some(rustls::crypto::aws_lc_rs::default_provider())
}

#[cfg(pilotman_no_tls_provider)]
fn own_provider() -> Option<CryptoProvider> {
    None
}
