//! Tables. Each statement commits by itself, and reads what was committed when it began.

use std::collections::BTreeMap;

use super::error::{Stop, denied, no_column, no_object, read_only};
use super::evaluate::{Row, compare, is_true};
use super::run::{Run, cast};
use super::sequences::{ObjectKey, object_key};
use super::views::{Column, View};
use crate::sql::ast::{Change, Expression, NewColumn};
use crate::wire::tokens::SqlError;
use crate::wire::types::{Type, Value};

pub(crate) type Tables = BTreeMap<ObjectKey, Table>;

#[derive(Debug, Clone)]
pub(crate) struct Table {
    pub(super) object_id: i64,
    columns: Vec<NewColumn>,
    rows: Vec<Vec<Value>>,
}

impl Table {
    fn view_columns(&self) -> Vec<Column> {
        self.columns.iter().map(|column| Column { name: column.name.clone(), kind: column.kind }).collect()
    }

    fn position(&self, name: &str) -> Result<usize, SqlError> {
        self.columns.iter().position(|column| column.name.eq_ignore_ascii_case(name)).ok_or_else(|| no_column(name))
    }

    /// Adds a row, unless it breaks a rule of its columns.
    fn push(&mut self, mut row: Vec<Value>) -> Result<(), SqlError> {
        for (index, NewColumn { name, kind, is_required, is_key }) in self.columns.iter().enumerate() {
            let value = cast(&row[index], *kind);
            if *is_required && value == Value::Null {
                return Err(SqlError::new(515, format!("Cannot insert the value NULL into column '{name}'.")));
            }
            if matches!(kind, Type::Text(_)) && value.text() != row[index].text() {
                return Err(SqlError::new(8152, "String or binary data would be truncated."));
            }
            if *is_key && self.rows.iter().any(|other| compare(&other[index], &value).is_some_and(|it| it.is_eq())) {
                let message = format!("Violation of PRIMARY KEY constraint. The duplicate key is ({}).", value.text());
                return Err(SqlError::new(2627, message).class(14));
            }
            row[index] = value;
        }
        self.rows.push(row);
        Ok(())
    }
}

impl Run<'_> {
    pub(super) fn create_table(&mut self, name: &str, columns: &[NewColumn]) -> Result<(), SqlError> {
        let database = &self.state.database;
        if !self.server.settings().permissions.create_table {
            let message = format!("CREATE TABLE permission denied in database '{database}'.");
            return Err(SqlError::new(262, message).class(14));
        }
        self.check_writable()?;
        let object_id = i64::try_from(self.server.next_id()).unwrap_or(i64::MAX) + 1_000_000;
        let is_sequence = self.server.sequences().get(database, name).is_some();
        let (mut tables, key) = (self.server.tables(), object_key(database, name));
        if is_sequence || tables.contains_key(&key) {
            return Err(SqlError::new(2714, format!("There is already an object named '{name}' in the database.")));
        }
        tables.insert(key, Table { object_id, columns: columns.to_vec(), rows: Vec::new() });
        Ok(())
    }

    fn check_writable(&self) -> Result<(), SqlError> {
        if self.state.transactions > 0 {
            self.server.log_unknown("a change of a table in a transaction".to_owned());
            return Err(SqlError::new(50_000, "The stand-in can't roll back the changes of a table."));
        }
        if self.server.settings().read_only { Err(read_only(&self.state.database)) } else { Ok(()) }
    }

    /// Returns a copy of a table, for a statement that needs `permission`.
    fn table(&self, name: &str, permission: &str) -> Result<Table, SqlError> {
        let table = self.server.tables().get(&object_key(&self.state.database, name)).cloned();
        let table = table.ok_or_else(|| no_object(name))?;
        if self.server.settings().permissions.use_table { Ok(table) } else { Err(denied(permission, name)) }
    }

    pub(super) fn table_view(&self, name: &str) -> Result<View, SqlError> {
        let table = self.table(name, "SELECT")?;
        Ok(View { columns: table.view_columns(), rows: table.rows })
    }

    /// Executes an `INSERT`, `UPDATE` or `DELETE`, and reports how many rows it changed.
    pub(super) fn change_table(&mut self, name: &str, change: &Change) -> Result<(), Stop> {
        // The query of an insert locks no missing key. So another session can insert the same key before this one does.
        let (permission, new_rows) = match change {
            Change::Insert(_, select) => ("INSERT", self.run_query(select)?.1),
            Change::Update(..) => ("UPDATE", Vec::new()),
            Change::Delete(_) => ("DELETE", Vec::new()),
        };
        std::thread::yield_now();
        let server = self.server;
        let writer = server.table_writer();
        let mut table = self.table(name, permission)?;
        self.check_writable()?;
        let columns = table.view_columns();
        let count = match change {
            Change::Insert(names, _) => {
                for values in &new_rows {
                    if values.len() != names.len() {
                        return Err(SqlError::new(120, "The select list doesn't match the insert list.").into());
                    }
                    let mut row = vec![Value::Null; columns.len()];
                    for (name, value) in names.iter().zip(values) {
                        row[table.position(name)?] = value.clone();
                    }
                    table.push(row)?;
                }
                new_rows.len()
            }
            Change::Update(assignments, condition) => {
                let matches = self.take_matches(&mut table, name, condition)?;
                for values in &matches {
                    // Every assignment sees the row as it was before the statement.
                    let (old, mut new) = (Row { parts: vec![(name, &columns[..], values.clone())] }, values.clone());
                    for (column, value) in assignments {
                        new[table.position(column)?] = self.evaluate(value, &old)?;
                    }
                    table.push(new)?;
                }
                matches.len()
            }
            Change::Delete(condition) => self.take_matches(&mut table, name, condition)?.len(),
        } as u64;
        server.tables().insert(object_key(&self.state.database, name), table);
        drop(writer);
        self.done((!self.state.no_count).then_some(count));
        self.row_count = count;
        Ok(())
    }

    /// Removes and returns the rows for which `condition` is true.
    fn take_matches(&mut self, table: &mut Table, name: &str, condition: &Expression) -> Result<Vec<Vec<Value>>, Stop> {
        let (columns, mut matches) = (table.view_columns(), Vec::new());
        for values in std::mem::take(&mut table.rows) {
            let row = Row { parts: vec![(name, &columns[..], values.clone())] };
            if is_true(&self.evaluate(condition, &row)?) { matches.push(values) } else { table.rows.push(values) }
        }
        Ok(matches)
    }
}
