//! Parses the statements that create and change tables.

use std::time::Duration;

use super::{Condition, Expression, Parser, Query, Sql};
use crate::database::OraError;
use crate::tables::{Layout, TableColumn, Type};

/// A statement that changes a table, locks rows, or ends a transaction.
#[derive(Debug)]
pub(crate) enum Dml {
    /// `INSERT INTO table (columns) SELECT …`.
    Insert(String, Vec<String>, Query),
    /// `UPDATE`, with its assignments and conditions.
    Update(String, Vec<(String, Expression)>, Vec<Condition>),
    Delete(String, Vec<Condition>),
    /// `SELECT … FOR UPDATE WAIT`, with its conditions and its time limit.
    Lock(String, Vec<Condition>, Duration),
    Commit,
    Rollback,
}

impl Parser {
    /// Parses such a statement, if one comes next.
    pub(super) fn dml(&mut self) -> Result<Option<Dml>, OraError> {
        Ok(Some(if self.eat_word("INSERT") {
            self.expect_keyword("INTO")?;
            let table = self.name()?;
            self.expect_symbol("(")?;
            let columns = self.list(Self::word)?;
            self.expect_symbol(")")?;
            self.expect_keyword("SELECT")?;
            Dml::Insert(table, columns, self.select()?)
        } else if self.eat_word("UPDATE") {
            let table = self.name()?;
            self.expect_keyword("SET")?;
            let assignments = self.list(|parser| {
                let column = parser.word()?;
                parser.expect_symbol("=")?;
                Ok((column, parser.expression()?))
            })?;
            Dml::Update(table, assignments, self.where_clause()?)
        } else if self.eat_word("DELETE") {
            self.expect_keyword("FROM")?;
            Dml::Delete(self.name()?, self.where_clause()?)
        } else if self.eat_word("COMMIT") {
            if self.eat_word("WRITE") {
                self.expect_keyword("WAIT")?;
            }
            Dml::Commit
        } else if self.eat_word("ROLLBACK") {
            Dml::Rollback
        } else {
            return Ok(None);
        }))
    }

    /// Parses what follows `FOR` in an empty loop over a query that locks the rows of one table.
    pub(super) fn locking_loop(&mut self) -> Result<Dml, OraError> {
        self.word()?;
        self.expect_keyword("IN")?;
        self.expect_symbol("(")?;
        self.expect_keyword("SELECT")?;
        let query = self.select()?;
        let ([(table, _)], false, None) = (&query.views[..], query.is_aggregate, query.limit) else {
            return Err(self.unexpected());
        };
        self.expect_keywords("FOR UPDATE")?;
        let limit = if self.eat_word("NOWAIT") {
            Duration::ZERO
        } else {
            self.expect_keyword("WAIT")?;
            Duration::from_secs(self.number()?.unsigned_abs())
        };
        self.expect_symbol(")")?;
        self.expect_keywords("LOOP NULL")?;
        self.expect_symbol(";")?;
        self.expect_keywords("END LOOP")?;
        Ok(Dml::Lock(table.clone(), query.conditions, limit))
    }

    /// Parses what follows `CREATE TABLE`. One column must be the primary key.
    pub(super) fn create_table(&mut self) -> Result<Sql, OraError> {
        let name = self.name()?;
        self.expect_symbol("(")?;
        let columns = self.list(Self::column)?;
        self.expect_symbol(")")?;
        let key = columns.iter().position(|(_, is_key)| *is_key).ok_or_else(|| self.unexpected())?;
        Ok(Sql::CreateTable(name, Layout { columns: columns.into_iter().map(|(column, _)| column).collect(), key }))
    }

    /// Parses the definition of a column. Also returns whether the column is the primary key.
    fn column(&mut self) -> Result<(TableColumn, bool), OraError> {
        let (name, kind) = (self.word()?, self.word()?);
        self.expect_symbol("(")?;
        let kind = match (kind.as_str(), self.number()? as usize) {
            ("VARCHAR2", bytes @ 1..=4000) => Type::Text(bytes),
            ("NUMBER", digits @ 1..=38) => Type::Number(digits),
            ("TIMESTAMP", 6) => Type::Timestamp,
            _ => return Err(OraError::new(902, "invalid datatype")),
        };
        self.expect_symbol(")")?;
        let (is_required, is_key) = (self.eat_pair("NOT", "NULL")?, self.eat_pair("PRIMARY", "KEY")?);
        Ok((TableColumn { name, kind, allows_null: !is_required && !is_key }, is_key))
    }
}
