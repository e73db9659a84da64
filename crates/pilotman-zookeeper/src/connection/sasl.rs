//! Configures SASL `DIGEST-MD5` authentication.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use pilotman_connect::Source;
use pilotman_core::{Error, Result};
use rsasl::callback::{Context, Request, SessionCallback, SessionData};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig, SessionError};
use zookeeper_client::SaslOptions;

const DIGEST_MD5: &[u8] = b"DIGEST-MD5";

/// A callback without credentials, for checking that the mechanism exists.
struct NoCredentials;

impl SessionCallback for NoCredentials {
    fn callback(&self, _: &SessionData, _: &Context<'_>, _: &mut Request<'_>) -> std::result::Result<(), SessionError> {
        Ok(())
    }
}

/// Returns the options for the driver.
pub(crate) fn options(user: &str, password: &Source<Vec<u8>>) -> Result<SaslOptions> {
    // SASL mechanisms are registered at link time, and the driver panics if `DIGEST-MD5` is missing.
    if !is_linked() {
        return Err(Error::misconfigured("this program was linked without DIGEST-MD5")
            .with_advice("link it with another linker or with lto = \"thin\", or use auth=digest"));
    }
    let password = String::from_utf8_lossy(&password.read()?).into_owned();
    Ok(SaslOptions::digest_md5(user.to_owned(), password).into())
}

fn is_linked() -> bool {
    let Ok(name) = Mechname::parse(DIGEST_MD5) else { return false };
    let config = SASLConfig::builder().with_defaults().with_callback(NoCredentials);
    config.is_ok_and(|config| SASLClient::new(config).start_suggested(&[name]).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mechanism_is_linked() {
        assert!(options("me", &Source::given(b"hunter2".to_vec())).is_ok());
    }
}
