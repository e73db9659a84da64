//! `skips.toml`: the servers whose tests may be skipped even with `--require-servers`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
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

    /// Returns the names of the listed servers.
    pub(super) fn servers(&self) -> impl Iterator<Item = &str> {
        self.skip.iter().map(|skip| skip.server.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn checked_in_list_is_valid() {
        read(&crate::workspace::root().join("skips.toml")).unwrap();
    }
}
