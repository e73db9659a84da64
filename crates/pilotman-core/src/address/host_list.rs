//! Notices a list of hosts that goes on after the path has begun, as in `a/app,b`.
//!
//! The checks read the path as it is written, so percent-encoding says that an unusual name is meant.

use super::Address;
use crate::backend::Finding;
use crate::{Error, Result, logs};

impl Address {
    /// Checks the path of a URL that can list several hosts, and logs [`Self::hosts_in_path`].
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the path contains another URL or a password, which the server would store or quote.
    #[doc(hidden)]
    pub fn check_path_after_hosts(&self) -> Result<()> {
        let scheme = self.url.scheme();
        let path = self.url.path();
        let has_password = path.split_once(':').is_some_and(|(_, rest)| rest.contains('@'));
        if has_password || path.contains("://") {
            let what = format!("the path of this {scheme}:// URL contains another URL or a password");
            let advice = format!(
                "list all hosts before the path, as in {scheme}://user:password@host1,host2/path; to keep the path, \
                 write each : in it as %3A"
            );
            return Err(Error::misconfigured(what).with_advice(advice));
        }
        if let Some(warning) = self.hosts_in_path() {
            logs::warn!("{}; {}", warning.what, warning.advice.unwrap_or_default());
        }
        Ok(())
    }

    /// Returns a warning if the path seems to name further hosts. That is no error, because such a URL may be in use,
    /// and must keep selecting the same locks.
    #[doc(hidden)]
    pub fn hosts_in_path(&self) -> Option<Finding> {
        let (path, rest) = self.url.path().split_once(',')?;
        let hidden: Vec<_> = rest.split(',').map(|part| part.split_once('/').map_or(part, |(host, _)| host)).collect();
        // The warning quotes these parts, so none may be a misplaced secret.
        if path.contains([':', '=', '@']) || !hidden.iter().copied().all(is_host) {
            return None;
        }
        let hidden = hidden.join(",");
        let hosts = Vec::from_iter(self.encoded_hosts()).join(",");
        let scheme = self.url.scheme();
        let what = format!(
            "the URL's path includes ',{hidden}', so hosts in it are not used, and another order of them means other \
             locks"
        );
        let advice = format!(
            "write {scheme}://{hosts},{hidden}{path}, and change all machines together, because that changes the \
             locks; to keep the path, write each comma in it as %2C"
        );
        Some(Finding::warning("url", what).advice(advice))
    }
}

/// Returns whether `text` has the form `HOST[:PORT]`.
fn is_host(text: &str) -> bool {
    let host = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(text, |(host, _)| host);
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    is_name || matches!(url::Host::parse(host), Ok(url::Host::Ipv6(_)))
}
