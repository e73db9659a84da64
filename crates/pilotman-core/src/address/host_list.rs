//! Refuses a list of hosts that goes on after the path has begun, as in `a/app,b`.
//!
//! The checks read the path as it is written, so percent-encoding says that an unusual name is meant.

use super::Address;
use crate::{Error, Result};

impl Address {
    /// Checks the path of a URL that can list several hosts.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the path contains further hosts, another URL or a password.
    pub fn check_path_after_hosts(&self) -> Result<()> {
        let scheme = self.url.scheme();
        let path = self.url.path();
        // The server would store or quote it.
        let has_password = path.split_once(':').is_some_and(|(_, rest)| rest.contains('@'));
        if has_password || path.contains("://") {
            let what = format!("the path of this {scheme}:// URL contains another URL or a password");
            let advice = format!(
                "list all hosts before the path, as in {scheme}://user:password@host1,host2/path; to keep the path, \
                 write each : in it as %3A"
            );
            return Err(Error::misconfigured(what).with_advice(advice));
        }
        if path.split_once(',').is_some_and(|(_, rest)| rest.split(',').all(is_server)) {
            let what = format!(
                "the path of this {scheme}:// URL contains hosts, which would not be used, and another order of them \
                 would select other locks"
            );
            let advice = format!(
                "list all hosts before the path, as in {scheme}://host1,host2/path, and change all machines together, \
                 because that changes the locks; to keep the path, write each comma in it as %2C"
            );
            return Err(Error::misconfigured(what).with_advice(advice));
        }
        Ok(())
    }
}

/// Returns whether `text` has the form `[USER@]HOST[:PORT][/PATH]`, perhaps after a space.
fn is_server(text: &str) -> bool {
    let text = text.trim_start_matches("%20");
    let text = text.split_once('/').map_or(text, |(server, _)| server);
    let text = text.rsplit_once('@').map_or(text, |(_, server)| server);
    let host = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(text, |(host, _)| host);
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    is_name || matches!(url::Host::parse(host), Ok(url::Host::Ipv6(_)))
}
