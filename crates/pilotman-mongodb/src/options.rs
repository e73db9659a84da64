//! The typed options.

use std::fmt;

use mongodb::Database;
use pilotman_core::backend::Backend;
use pilotman_core::{Error, Result};
use pilotman_store::StoreBackend;

use crate::store::Documents;

/// The database and the collection that hold the locks.
#[derive(Clone)]
pub struct MongoDb {
    pub(crate) source: Source,
    pub(crate) database: String,
    pub(crate) collection: String,
}

/// Where the client comes from.
#[derive(Clone)]
pub(crate) enum Source {
    Url {
        /// Contains the password.
        connection_string: String,
        /// Sorted, and with their ports.
        hosts: Vec<String>,
    },
    Program(Database),
}

impl MongoDb {
    /// Uses a database of your own client. The client's concerns, read preference and retries don't apply to the locks.
    ///
    /// Requests use its pool and the runtime that created it, so keep both responsive.
    pub fn database(database: Database) -> Self {
        Self::new(database.name().to_owned(), Source::Program(database))
    }

    pub(crate) fn new(database: String, source: Source) -> Self {
        Self { source, database, collection: "pilotman_locks".to_owned() }
    }

    /// Sets the collection. The first lock creates it. Default: `pilotman_locks`.
    #[must_use]
    pub fn collection(mut self, name: impl Into<String>) -> Self {
        self.collection = name.into();
        self
    }

    /// Returns the backend, for `Locks::new`. It connects on first use.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid collection, or a database that MongoDB keeps for itself.
    pub fn into_backend(self) -> Result<impl Backend> {
        if matches!(&*self.database, "local" | "config") {
            return Err(Error::misconfigured(format!("MongoDB keeps the database {} for itself", self.database))
                .with_advice("use another database"));
        }
        let name = &self.collection;
        if name.is_empty() || name.contains(['$', '\0']) || name.starts_with("system.") {
            return Err(Error::misconfigured("the name of the collection is not valid")
                .with_advice("use a name without $ that doesn't start with system."));
        }
        Ok(StoreBackend::new(Documents::new(self)))
    }

    pub(crate) fn has_client_of_program(&self) -> bool {
        matches!(self.source, Source::Program(_))
    }

    /// Returns `DATABASE.COLLECTION`.
    pub(crate) fn namespace(&self) -> String {
        format!("{}.{}", self.database, self.collection)
    }
}

impl fmt::Debug for MongoDb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MongoDb")
            .field("database", &self.database)
            .field("collection", &self.collection)
            .finish_non_exhaustive()
    }
}
