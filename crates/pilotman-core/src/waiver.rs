//! The names that the option `allow` takes.

use std::collections::BTreeSet;

use crate::{Error, Result};

/// Accepts a setup in which locks or jobs may be unsafe, so that pilotman doesn't refuse it.
///
/// Set it with the URL option `allow`, with `allow` on the builder, or in the variable `PILOTMAN_ALLOW`. A backend
/// ignores the waivers that don't concern it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Waiver {
    /// `eviction`: a Redis that can evict any key when its memory is full.
    Eviction,
    /// `cluster`: session locks on a database cluster whose members don't share them.
    Cluster,
    /// `read-only`: locks on a database server that is read-only.
    ReadOnly,
    /// `other-database`: lock names that another database or schema of the same server also uses.
    OtherDatabase,
    /// `mount`: lock files on a mount whose locks don't reach other machines.
    Mount,
}

impl Waiver {
    const ALL: [Self; 5] = [Self::Eviction, Self::Cluster, Self::ReadOnly, Self::OtherDatabase, Self::Mount];

    /// Returns the name that `allow` takes.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Eviction => "eviction",
            Self::Cluster => "cluster",
            Self::ReadOnly => "read-only",
            Self::OtherDatabase => "other-database",
            Self::Mount => "mount",
        }
    }
}

/// Parses names that are separated by commas. `origin` says where they come from.
///
/// # Errors
///
/// `Misconfigured` for an unknown name. The error doesn't quote it, because it may be a misplaced password.
pub fn parse_waivers(names: &str, origin: &str) -> Result<BTreeSet<Waiver>> {
    let parse = |name: &str| {
        Waiver::ALL.into_iter().find(|waiver| waiver.as_str() == name).ok_or_else(|| {
            let known = Waiver::ALL.map(Waiver::as_str).join(", ");
            Error::misconfigured(format!("{origin} has an unknown name"))
                .with_advice(format!("list some of these, separated by commas: {known}"))
        })
    };
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_and_unknown_ones_are_refused_unquoted() {
        assert_eq!(parse_waivers("mount, eviction,\r\n", "x").unwrap(), [Waiver::Eviction, Waiver::Mount].into());
        assert_eq!(parse_waivers("", "x").unwrap(), BTreeSet::new());
        let shown = parse_waivers("eviction,hunter2", "the option 'allow'").unwrap_err().to_string();
        assert!(shown.contains("the option 'allow'") && shown.contains("other-database"), "{shown}");
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}
