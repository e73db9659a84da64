//! Validates and quotes table and sequence names.

use pilotman_core::{Error, Result};

/// A database's rules for table and sequence names, which have the form `name` or `schema.name`.
#[derive(Debug, Clone, Copy)]
pub struct ObjectNames {
    /// The maximum length of each part of a name, in bytes.
    pub max_length: usize,
    /// Returns whether a name may contain this character. It must reject the quote characters.
    pub allows: fn(char) -> bool,
    /// The opening and the closing quote.
    pub quotes: [char; 2],
    /// The advice for an invalid name.
    pub advice: &'static str,
}

impl ObjectNames {
    /// Returns a valid name unchanged. `kind` names the object type in errors, such as `table`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn check(&self, kind: &str, name: String) -> Result<String> {
        let is_part = |part: &str| (1..=self.max_length).contains(&part.len()) && part.chars().all(self.allows);
        if name.split('.').count() <= 2 && name.split('.').all(is_part) {
            Ok(name)
        } else {
            Err(Error::misconfigured(format!("invalid {kind} name")).with_advice(self.advice))
        }
    }

    /// Quotes a checked name for SQL.
    pub fn quote(&self, name: &str) -> String {
        let [open, close] = self.quotes;
        name.split('.').map(|part| format!("{open}{part}{close}")).collect::<Vec<_>>().join(".")
    }
}
