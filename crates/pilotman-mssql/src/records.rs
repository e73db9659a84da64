//! The statements for the table with the records of elections and jobs.

use pilotman_core::backend::{BackendError, Effect, Finding, NewRecord, RecordVersion};
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::record_table::{
    OldRecord, ROW_LOCK_MILLIS, RecordTable, Row, Selection, Upserted, blocked_error,
};

use crate::driver::{self, Value};
use crate::failure::{self, DEADLOCK, Failure};
use crate::names::resource_name;
use crate::session::MsSqlSession;

/// The server's time in microseconds since 1970.
const NOW: &str = "DATEDIFF_BIG(microsecond, '19700101', SYSUTCDATETIME())";
/// The length of the column `name`, in UTF-16 units.
const NAME_UNITS: usize = 256;
const NO_COLUMN: u32 = 207;
const LOCK_TIMEOUT: u32 = 1222;
/// The errors for a duplicate in a unique index and in a key.
const DUPLICATE_KEY: [u32; 2] = [2601, 2627];
const OTHER_TABLE_ADVICE: &str = "set record-table to another name";

impl MsSqlSession {
    /// Returns how long a statement on many rows waits for a locked one. A missed heartbeat would end the session.
    fn page_lock_millis(&self) -> u128 {
        (self.mssql().sessions.heartbeat / 2).as_millis().clamp(1, i32::MAX as u128)
    }

    /// Runs statements that stop at the first error, and wait up to `limit` milliseconds for a locked row. Both
    /// settings end with the call, because it has parameters.
    async fn run_on_table(
        &mut self,
        sql: &str,
        parameters: &[Value],
        limit: u128,
    ) -> Result<Vec<driver::Row>, Failure> {
        self.rows(&format!("SET XACT_ABORT ON; SET LOCK_TIMEOUT {limit}; {sql}"), parameters).await
    }

    async fn select_rows(&mut self, selection: Selection<'_>, limit: u128) -> Result<Vec<driver::Row>, Failure> {
        let rest =
            format!("token, revision, since, {NOW}, value, id, name FROM {}", self.mssql().quoted_record_table());
        let (sql, id) = match selection {
            Selection::Id(id) => (format!("SELECT {rest} WHERE id = @P1"), id),
            Selection::After(id) => (format!("SELECT TOP ({}) {rest} WHERE id > @P1 ORDER BY id", Self::PAGE_ROWS), id),
        };
        self.run_on_table(&sql, &[id.into()], limit).await
    }

    /// Returns the error for a statement that needs these `permissions` on the table.
    fn table_error(&self, failure: Failure, permissions: &str) -> Error {
        let table = self.mssql().quoted_record_table();
        if failure.is_denied() {
            failure::statement_error(failure).with_advice(format!("grant {permissions} on {table}"))
        } else if failure.number() == Some(LOCK_TIMEOUT) {
            blocked_error(&table, failure)
        } else if failure.is_missing_object() || failure.number() == Some(NO_COLUMN) {
            let error = Error::misconfigured(format!("{table} is not a record table: {failure}"));
            error.with_advice(OTHER_TABLE_ADVICE).with_effect(Effect::None)
        } else {
            failure::statement_error(failure)
        }
    }
}

fn parse_row(row: &driver::Row) -> Row {
    let text = |column: usize| row.get(column)?.text().map(str::to_owned);
    let numbers = [0, 1, 2, 3].map(|column| row.get(column)?.number()?.try_into().ok());
    Row { id: text(5).unwrap_or_default(), name: text(6).unwrap_or_default(), numbers, value: text(4) }
}

/// Returns the parameters for `id`, `token` and `revision`.
fn id_and_version(id: &str, version: RecordVersion) -> Result<[Value; 3]> {
    let too_large = |_| Error::misconfigured("the fencing token is too large for a bigint");
    let token = version.token.try_into().map_err(too_large)?;
    Ok([id.into(), Value::BigInt(token), Value::BigInt(version.revision.into())])
}

/// Returns whether each cell is 1.
fn flags(rows: &[driver::Row]) -> Vec<bool> {
    rows.iter().flatten().map(|cell| cell.number() == Some(1)).collect()
}

impl RecordTable for MsSqlSession {
    // Each row's deletion is a commit of its own.
    const PAGE_ROWS: usize = 100;

    fn prefix(&self) -> &str {
        &self.mssql().naming.prefix
    }

    async fn select(&mut self, selection: Selection<'_>, _: bool) -> Result<Vec<Row>> {
        let limit = match selection {
            Selection::Id(_) => ROW_LOCK_MILLIS,
            Selection::After(_) => self.page_lock_millis(),
        };
        match self.select_rows(selection, limit).await {
            Ok(rows) => Ok(rows.iter().map(parse_row).collect()),
            Err(failure) if failure.is_missing_object() => Ok(Vec::new()),
            Err(failure) => Err(self.table_error(failure, "SELECT")),
        }
    }

    async fn upsert(&mut self, id: &str, name: &str, record: &NewRecord, _: bool) -> Result<Upserted> {
        if !self.has_checked_table {
            if let Some(refusal) = self.table_refusal().await? {
                return Err(refusal.into_error());
            }
            self.has_checked_table = true;
        }
        let table = self.mssql().quoted_record_table();
        // `MERGE` races without table hints. Here, an older row that arrives after the update makes the insert fail
        // with a key conflict. `NOT EXISTS` on the id alone would report that write as superseded.
        let sql = format!(
            "DECLARE @now bigint = {NOW}; \
             UPDATE {table} SET since = CASE WHEN token = @P2 THEN since ELSE @now END, token = @P2, revision = @P3, \
             value = @P5 WHERE id = @P1 AND (token < @P2 OR (token = @P2 AND revision <= @P3)); \
             IF @@ROWCOUNT = 1 SELECT 1; ELSE BEGIN \
             INSERT INTO {table} (id, name, token, revision, since, value) SELECT @P1, @P4, @P2, @P3, @now, @P5 \
             WHERE NOT EXISTS (SELECT 1 FROM {table} WHERE id = @P1 \
             AND (token > @P2 OR (token = @P2 AND revision > @P3))); SELECT @@ROWCOUNT; END"
        );
        let name = String::from_utf16_lossy(&name.encode_utf16().take(NAME_UNITS).collect::<Vec<_>>());
        let [id, token, revision] = id_and_version(id, record.version)?;
        let parameters = [id, token, revision, Value::Text(name), record.value.as_str().into()];
        let failure = match self.run_on_table(&sql, &parameters, ROW_LOCK_MILLIS).await {
            Ok(rows) if rows.len() == 1 => return Ok(Upserted::Done(flags(&rows) == [true])),
            Ok(_) => Failure::unexpected_reply("the server didn't report whether it wrote the record"),
            Err(failure) => failure,
        };
        let is_conflict = failure.number().is_some_and(|number| number == DEADLOCK || DUPLICATE_KEY.contains(&number));
        match (failure.is_missing_object(), self.table_error(failure, "SELECT, INSERT and UPDATE")) {
            (true, error) => Ok(Upserted::NoTable(error)),
            (_, error) if is_conflict => Ok(Upserted::Conflict(error)),
            (_, error) => Err(error),
        }
    }

    async fn create_table(&mut self) -> Result<()> {
        let sql = format!(
            "CREATE TABLE {} (id nvarchar(80) COLLATE Latin1_General_BIN2 NOT NULL PRIMARY KEY, \
             name nvarchar({NAME_UNITS}) NOT NULL, token bigint NOT NULL, revision bigint NOT NULL, \
             since bigint NOT NULL, value nvarchar(2048) NOT NULL)",
            self.mssql().quoted_record_table()
        );
        match self.rows(&sql, &[]).await {
            Err(failure) if failure.is_denied() => Err(failure::statement_error(failure).with_advice(format!(
                "elections and jobs need a table: ask an administrator to create it ({sql}), and grant SELECT, INSERT \
                 and UPDATE on it"
            ))),
            Err(failure) if !failure.is_duplicate_object() => Err(failure::statement_error(failure)),
            _ => Ok(()),
        }
    }

    async fn are_free(&mut self, records: &[OldRecord]) -> Result<Vec<bool>> {
        // A valid exact name is the same as under the first rule.
        const RULES: [NameRule; 2] = [NameRule::DotNet, NameRule::Strict];
        let resources = records.iter().flat_map(|old| RULES.map(|rule| resource_name(old.name.as_str(), rule)));
        let resources = resources.collect::<Result<Vec<_>>>()?;
        let tests = (1..=resources.len()).map(|n| format!("APPLOCK_TEST('public', @P{n}, 'Exclusive', 'Session')"));
        let sql = format!("SELECT {}", tests.collect::<Vec<_>>().join(", "));
        let parameters: Vec<Value> = resources.iter().map(|resource| resource.as_str().into()).collect();
        let are_grantable = flags(&self.rows(&sql, &parameters).await.map_err(failure::statement_error)?);
        // `APPLOCK_TEST` ignores the session's own holds.
        let is_free = |n: usize| are_grantable.get(n) == Some(&true) && !self.held.contains(&resources[n]);
        Ok((0..resources.len()).step_by(RULES.len()).map(|n| (n..n + RULES.len()).all(is_free)).collect())
    }

    async fn delete(&mut self, records: &[OldRecord]) -> Result<Vec<String>> {
        let table = self.mssql().quoted_record_table();
        let mut sql = String::new();
        let mut parameters = Vec::new();
        for record in records {
            let [id, token, revision] = [1, 2, 3].map(|n| parameters.len() + n);
            sql += &format!(
                "DELETE FROM {table} WHERE id = @P{id} AND token = @P{token} AND revision = @P{revision}; \
                 SELECT @@ROWCOUNT; "
            );
            parameters.extend(id_and_version(&record.id, record.version)?);
        }
        let counts = self.run_on_table(&sql, &parameters, self.page_lock_millis()).await;
        let counts =
            counts.map_err(|failure| self.table_error(failure, "SELECT and DELETE").with_effect(Effect::Unknown))?;
        let deleted = records.iter().zip(flags(&counts)).filter(|(_, is_deleted)| *is_deleted);
        Ok(deleted.map(|(record, _)| record.id.clone()).collect())
    }
}

/// Returns the doctor's finding about the table. A missing permission is only a note, because locks need no records.
pub(crate) async fn finding(session: &mut MsSqlSession) -> Result<Finding> {
    if let Some(refusal) = session.table_refusal().await? {
        return Ok(refusal.into_problem("records"));
    }
    let table = session.mssql().quoted_record_table();
    let may = |target: &str, permissions: &[&str]| {
        permissions.iter().map(|name| format!("HAS_PERMS_BY_NAME({target}, '{name}')")).collect::<Vec<_>>().join(" * ")
    };
    // A new table belongs to the owner of its schema, so creating it gives the login no permission on it.
    let sql = format!(
        "SELECT CASE WHEN OBJECT_ID(@P1) <> 0 THEN 1 ELSE 0 END, {}, {} * {}",
        may("@P1, 'OBJECT'", &["SELECT", "INSERT", "UPDATE"]),
        may("QUOTENAME(DB_NAME()), 'DATABASE'", &["CREATE TABLE"]),
        may("QUOTENAME(ISNULL(@P2, SCHEMA_NAME())), 'SCHEMA'", &["ALTER", "SELECT", "INSERT", "UPDATE"])
    );
    let schema = session.mssql().record_table.split_once('.').map_or(Value::Null, |(schema, _)| schema.into());
    let rights = flags(&session.rows(&sql, &[table.as_str().into(), schema]).await.map_err(failure::statement_error)?);
    let will_fail = |why: &str| Finding::note("records", format!("elections and jobs will fail: {why}"));
    Ok(match rights[..] {
        [true, true, _] => match session.select_rows(Selection::Id("none"), session.page_lock_millis()).await {
            Ok(_) => Finding::fine("records", "the login may use the table of elections and jobs"),
            Err(failure) if failure.ends_session() => return Err(failure::statement_error(failure)),
            Err(failure) => Finding::warning("records", format!("can't read {table} as a record table: {failure}"))
                .advice(OTHER_TABLE_ADVICE),
        },
        [true, ..] => will_fail("the login lacks permission to use their table")
            .advice(format!("grant SELECT, INSERT and UPDATE on {table}")),
        [_, _, true] => Finding::fine("records", "the login may create the table of elections and jobs"),
        _ => will_fail("their table is not visible, and the login lacks permission to create and use it")
            .advice(format!("run one job as an administrator, and grant SELECT, INSERT and UPDATE on {table}")),
    })
}
