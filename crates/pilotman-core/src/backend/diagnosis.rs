//! The results of checking a backend's configuration.

use std::fmt;

/// How much a [`Finding`] matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Severity {
    /// The check passed.
    Fine,
    /// A limitation of this setup, or a check that could not run.
    Note,
    /// Locks work, but they can be lost in a routine event such as a restart.
    Warning,
    /// Locks fail or are unsafe until this is fixed.
    Problem,
}

impl Severity {
    /// The stable lower-case name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fine => "fine",
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Problem => "problem",
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The result of one configuration check.
///
/// ```
/// use pilotman_core::backend::{Finding, Severity};
///
/// let finding = Finding::problem("eviction", "locks are evicted when the memory is full").advice("use noeviction");
/// assert_eq!(finding.severity, Severity::Problem);
/// assert_eq!(finding.to_string(), "problem: eviction: locks are evicted when the memory is full; use noeviction");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The severity.
    pub severity: Severity,
    /// The affected server, or `None` if the finding applies to the backend as a whole.
    pub node: Option<String>,
    /// A stable, machine-readable code in lower case, such as `eviction`.
    pub about: &'static str,
    /// A human-readable message. Never contains a secret.
    pub what: String,
    /// The recommended fix.
    pub advice: Option<String>,
}

impl Finding {
    /// Creates a finding with the code `about` and the message `what`.
    #[must_use]
    pub fn new(severity: Severity, about: &'static str, what: impl Into<String>) -> Self {
        Self { severity, node: None, about, what: what.into(), advice: None }
    }

    /// Creates a finding for a check that passed.
    #[must_use]
    pub fn fine(about: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Fine, about, what)
    }

    /// Creates an informational finding.
    #[must_use]
    pub fn note(about: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Note, about, what)
    }

    /// Creates a finding for a setting that can cause locks to be lost.
    #[must_use]
    pub fn warning(about: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Warning, about, what)
    }

    /// Creates a finding that must be fixed.
    #[must_use]
    pub fn problem(about: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Problem, about, what)
    }

    /// Sets the affected server.
    #[must_use]
    pub fn at(mut self, node: impl Into<String>) -> Self {
        self.node = Some(node.into());
        self
    }

    /// Sets the recommended fix.
    #[must_use]
    pub fn advice(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(advice.into());
        self
    }

    /// Returns the error that refuses a lock because of this finding, with the same text and advice.
    pub fn into_refusal(self) -> crate::Error {
        let error = crate::Error::misconfigured(self.what);
        match self.advice {
            Some(advice) => error.with_advice(advice),
            None => error,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.severity)?;
        if let Some(node) = &self.node {
            write!(f, "{node}: ")?;
        }
        write!(f, "{}: {}", self.about, self.what)?;
        self.advice.as_ref().map_or(Ok(()), |advice| write!(f, "; {advice}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn severities_are_ordered_and_have_stable_names() {
        use Severity::{Fine, Note, Problem, Warning};
        assert!(Fine < Note && Note < Warning && Warning < Problem);
        assert_eq!([Fine, Note, Warning, Problem].map(Severity::as_str), ["fine", "note", "warning", "problem"]);
    }

    #[test]
    fn a_finding_reads_as_one_line() {
        let finding = Finding::warning("clock", "it is 2 s ahead").at("10.0.0.1:6379").advice("run NTP");
        assert_eq!(finding.to_string(), "warning: 10.0.0.1:6379: clock: it is 2 s ahead; run NTP");
    }
}
