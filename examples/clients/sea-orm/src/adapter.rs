//! Makes sea-orm's transaction a `Client`. Copy this file into your project. The pool needs nothing: it is sqlx's.

use pilotman_session::sql::{Client, Database, Failure, Rows};
use sea_orm::{ConnectionTrait, DatabaseTransaction, DbErr, QueryResult, RuntimeErr, Statement};

pub struct Adapter<'a>(pub &'a DatabaseTransaction);

impl Client for Adapter<'_> {
    const DATABASE: Database = Database::Postgres;
    const MULTI_STATEMENT: bool = false;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        let rows = self.0.query_all_raw(Statement::from_string(self.0.get_database_backend(), sql)).await;
        rows.and_then(|rows| rows.iter().map(columns).collect()).map_err(failure)
    }

    async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.0.execute_unprepared(sql).await.map(drop).map_err(failure)
    }
}

fn columns(row: &QueryResult) -> Result<Vec<String>, DbErr> {
    (0..row.column_names().len()).map(|column| row.try_get_by_index(column).map(Option::unwrap_or_default)).collect()
}

fn failure(error: DbErr) -> Failure {
    if let DbErr::Exec(RuntimeErr::SqlxError(error)) | DbErr::Query(RuntimeErr::SqlxError(error)) = &error
        && let Some(refusal) = error.as_database_error()
        && let Some(sqlstate) = refusal.code()
    {
        return Failure::Refused { sqlstate: sqlstate.into(), number: None, message: refusal.message().into() };
    }
    Failure::broken(error)
}
