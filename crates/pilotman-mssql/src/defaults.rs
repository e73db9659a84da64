//! Refuses the defaults of a login that would part its locks, tokens or records from those of other clients.

use pilotman_core::backend::Finding;
use pilotman_core::{Error, Result};

use crate::driver::Value;
use crate::failure::{self, printable};
use crate::session::MsSqlSession;
use crate::statements::IS_SAME_OBJECT;

/// The databases that aren't replicated, and so are writable on every replica.
const SYSTEM_DATABASES: [&str; 4] = ["master", "model", "msdb", "tempdb"];
/// The schema in which every login finds an object that its own schema lacks.
const SHARED_SCHEMA: &str = "dbo";

/// A setup that is refused: its harm, and the way out.
pub(crate) struct Refusal {
    pub(crate) harm: String,
    pub(crate) way_out: String,
}

impl Refusal {
    pub(crate) fn into_error(self) -> Error {
        Error::misconfigured(self.harm).with_advice(self.way_out)
    }

    pub(crate) fn into_problem(self, about: &'static str) -> Finding {
        Finding::problem(about, self.harm).advice(self.way_out)
    }
}

impl MsSqlSession {
    /// Returns whether each replica of the server probably has its own copy of this session's database.
    pub(crate) fn is_database_unreplicated(&self) -> bool {
        let identity = self.identity();
        identity.has_replicas && SYSTEM_DATABASES.contains(&identity.database.as_str())
    }

    /// Returns the refusal of such a database, unless the user has named it. A contained availability group has a
    /// `master` of its own, which is safe.
    pub(crate) fn database_refusal(&self) -> Option<Refusal> {
        let database = &self.identity().database;
        (self.mssql().database.is_none() && self.is_database_unreplicated()).then(|| Refusal {
            harm: format!(
                "no database is set, and each replica has its own {database}, so two of them can grant the same lock"
            ),
            way_out: format!(
                "name a replicated database in the URL, on all machines at once; /{database} keeps today's locks"
            ),
        })
    }

    /// Fails if this session must grant no lock.
    pub(crate) fn check_database(&self) -> Result<()> {
        self.database_refusal().map_or(Ok(()), |refusal| Err(refusal.into_error()))
    }

    /// Returns a refusal if the name of the token sequence means one in the login's own schema.
    pub(crate) async fn sequence_refusal(&mut self) -> Result<Option<Refusal>> {
        let (name, quoted) = (self.mssql().token_sequence.clone(), self.mssql().quoted_sequence());
        self.schema_refusal("token-sequence", &name, quoted).await
    }

    /// Returns a refusal if the name of the record table means one in the login's own schema.
    pub(crate) async fn table_refusal(&mut self) -> Result<Option<Refusal>> {
        let (name, quoted) = (self.mssql().record_table.clone(), self.mssql().quoted_record_table());
        self.schema_refusal("record-table", &name, quoted).await
    }

    /// Sends a query only for a name without a schema, and a login whose default schema is not the shared one.
    async fn schema_refusal(&mut self, option: &str, name: &str, quoted: String) -> Result<Option<Refusal>> {
        let own_schema = self.identity().schema.clone().filter(|schema| schema != SHARED_SCHEMA);
        let Some(schema) = own_schema.filter(|_| !name.contains('.')) else { return Ok(None) };
        let shared = format!("[{SHARED_SCHEMA}].{quoted}");
        let names = [quoted.as_str(), &shared].map(Value::from);
        let is_shared = self.query_value(IS_SAME_OBJECT, &names).await.map_err(failure::statement_error)?;
        if is_shared.as_ref().and_then(Value::number) == Some(1) {
            return Ok(None);
        }
        let schema = printable(&schema);
        Ok(Some(Refusal {
            harm: format!("{option} has no schema, so a login with another default schema than {schema} has its own"),
            way_out: format!("name the same schema on all machines, as in {option}={schema}.{name}"),
        }))
    }
}
