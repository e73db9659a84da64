//! `skips.toml`: the servers whose tests may be skipped even with `--require-servers`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use pilotman_testkit::ServerKind;
use serde::Deserialize;

/// The list of allowed skips.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Skips {
    #[serde(default)]
    skip: Vec<Skip>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Skip {
    server: String,
    reason: String,
}

/// Reads the list.
///
/// # Errors
///
/// Fails if the file can't be read, is malformed, or an entry gives no reason.
pub(super) fn read(path: &Path) -> Result<Skips> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    Skips::parse(&text).with_context(|| format!("{} is invalid", path.display()))
}

impl Skips {
    /// Parses the list.
    ///
    /// # Errors
    ///
    /// Fails if it is malformed, or an entry gives no reason.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let skips: Self = toml::from_str(text)?;
        for skip in &skips.skip {
            if skip.reason.trim().is_empty() {
                bail!("the entry for {} has no reason", skip.server);
            }
        }
        Ok(skips)
    }

    /// Whether the tests of this server may be skipped when it is missing.
    pub(super) fn allows(&self, server: &str) -> bool {
        self.servers().any(|name| name == server)
    }

    /// Checks the listed names against the servers that the test kit has on this system.
    ///
    /// # Errors
    ///
    /// Fails if a name is unknown.
    pub(super) fn check_names(&self, known: &[ServerKind]) -> Result<()> {
        // On Windows the kit has no servers, so it can't tell a misspelt name from a correct one.
        if known.is_empty() {
            return Ok(());
        }
        let unknown: Vec<&str> = self.servers().filter(|name| known.iter().all(|kind| kind.name != *name)).collect();
        if !unknown.is_empty() {
            bail!("skips.toml names servers that don't exist: {}", unknown.join(", "));
        }
        Ok(())
    }

    /// Returns the names of the listed servers.
    fn servers(&self) -> impl Iterator<Item = &str> {
        self.skip.iter().map(|skip| skip.server.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_testkit::servers::SERVERS;

    #[test]
    fn an_entry_needs_a_reason() {
        assert!(Skips::parse("[[skip]]\nserver = \"mysql\"\n").is_err());
        assert!(Skips::parse("[[skip]]\nserver = \"mysql\"\nreason = \" \"\n").is_err());
        let skips = Skips::parse("[[skip]]\nserver = \"mysql\"\nreason = \"no package\"\n").unwrap();
        assert!(skips.allows("mysql") && !skips.allows("redis"));
    }

    #[test]
    fn a_misspelt_key_is_refused() {
        assert!(Skips::parse("[[skips]]\nserver = \"mysql\"\nreason = \"x\"\n").is_err());
    }

    #[cfg(unix)]
    #[test]
    fn a_misspelt_server_is_refused() {
        let skips = Skips::parse("[[skip]]\nserver = \"redix\"\nreason = \"x\"\n").unwrap();
        assert!(skips.check_names(SERVERS).unwrap_err().to_string().contains("redix"));
    }

    #[test]
    fn checked_in_list_is_valid_also_on_a_system_without_servers() {
        let skips = read(&crate::workspace::root().join("skips.toml")).unwrap();
        skips.check_names(SERVERS).unwrap();
        skips.check_names(&[]).unwrap();
    }
}
