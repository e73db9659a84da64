//! *Neighbours* are clients of the same server that use a lock's name without meaning to share the lock.

use super::{BoxFuture, Finding, Severity, printable};
use crate::{Error, Result, Target};

/// What a backend knows about its neighbours. It only reports facts, and the engine decides what they refuse.
pub trait Neighbours: Sync {
    /// Returns the schema that the URL selects, if all schemas share their locks and records.
    fn schema(&self) -> Option<&str> {
        None
    }

    /// Returns whether [`Self::holder_in_other_database`] can find anything.
    fn shares_names_with_other_databases(&self) -> bool {
        false
    }

    /// Returns the holder of a lock, if that is known to work for another database.
    fn holder_in_other_database<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Option<Neighbour>>> {
        let _ = target;
        Box::pin(async { Ok(None) })
    }

    /// Returns a holder of the same name on the lock table, unless the URL has chosen its scope.
    fn holder_on_table<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Option<Neighbour>>>;

    /// Looks for both kinds of holders under any name.
    fn find_all(&self) -> BoxFuture<'_, Result<Vec<Finding>>>;
}

/// A neighbour that uses a lock's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Neighbour {
    /// This holder has the name on the lock table.
    OnTable(String),
    /// This holder works for another database.
    OtherDatabase(String),
    /// A client with this schema has run the job.
    OtherSchema(String),
}

impl Neighbour {
    fn describe(&self, name: &str) -> String {
        match self {
            Self::OnTable(holder) => format!("{holder} holds {name} on the lock table"),
            Self::OtherDatabase(holder) => format!("{holder} holds {name} for another database of the server"),
            Self::OtherSchema(schema) => {
                format!("a client with the search_path '{}' has run {name}", printable(schema, 100))
            }
        }
    }

    /// Returns the way out.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::OnTable(_) => "add scope=lease to the URL to use the table, or scope=session to keep session locks",
            Self::OtherDatabase(_) => {
                "give each database its own prefix=NAME: in the URL, or share the names with allow=other-database"
            }
            Self::OtherSchema(_) => {
                "give each schema its own prefix=NAME: in the URL, or share the jobs with allow=other-database"
            }
        }
    }

    /// Returns the refusal. `harm` says what would happen without it.
    pub fn refusal(&self, harm: &str) -> Error {
        let name = if matches!(self, Self::OtherSchema(_)) { "this job" } else { "this name" };
        Error::misconfigured(format!("{}, so {harm}", self.describe(name))).with_advice(self.advice())
    }

    /// Returns the finding for the lock `name`.
    pub fn finding(&self, severity: Severity, name: &str) -> Finding {
        let what = self.describe(&format!("'{}'", printable(name, 200)));
        Finding::new(severity, "neighbours", what).advice(self.advice())
    }
}
