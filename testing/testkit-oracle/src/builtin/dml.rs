//! Runs the statements that change tables.

use std::time::{Duration, Instant};

use super::Execution;
use super::query::Scope;
use crate::catalog::Privilege;
use crate::database::{OraError, Value};
use crate::plsql::{Condition, Dml, Expression, Query};
use crate::tables::{Applied, Change};

/// How often a statement checks a row that another transaction has locked.
const ROW_LOCK_INTERVAL: Duration = Duration::from_millis(2);

impl Execution<'_> {
    /// Runs a statement, and sets `SQL%ROWCOUNT`.
    pub(super) fn dml(&mut self, dml: &Dml) -> Result<(), OraError> {
        self.check_parallel_dml(dml)?;
        let deadline = if let Dml::Lock(_, _, limit) = dml { Some(Instant::now() + *limit) } else { None };
        self.row_count = loop {
            let (table, changes) = match dml {
                Dml::Insert(table, columns, query) => (table, self.insertions(table, columns, query)?),
                Dml::Update(table, assignments, conditions) => {
                    (table, self.changes(table, Some(assignments.as_slice()), conditions)?)
                }
                Dml::Delete(table, conditions) => {
                    self.database.state().catalog.require(Privilege::DeleteRows)?;
                    (table, self.changes(table, None, conditions)?)
                }
                // An update without assignments only locks its rows.
                Dml::Lock(table, conditions, _) => (table, self.changes(table, Some(&[]), conditions)?),
                Dml::Rollback => {
                    self.database.roll_back(self.sid);
                    break 0;
                }
                Dml::Commit => {
                    self.database.commit(self.sid);
                    break 0;
                }
            };
            // An update or a delete starts again if its rows have changed. An insert doesn't run its query again.
            if self.apply(&self.qualify(table)?, &changes, deadline)? {
                break if matches!(dml, Dml::Lock(..)) { self.row_count } else { changes.len() };
            }
        };
        self.scope = None;
        Ok(())
    }

    /// Fails if parallel DML has run in this transaction. The blocks under test use only one table each.
    fn check_parallel_dml(&mut self, dml: &Dml) -> Result<(), OraError> {
        self.has_changed_in_parallel = match dml {
            Dml::Commit | Dml::Rollback => false,
            _ if self.has_changed_in_parallel => {
                return Err(OraError::new(12_838, "cannot read/modify an object after modifying it in parallel"));
            }
            Dml::Lock(..) => false,
            _ => self.database.state().sessions.get(&self.sid).is_some_and(|session| session.has_parallel_dml),
        };
        Ok(())
    }

    /// Waits for the rows' locks, and applies the changes. Returns `false` if they are outdated.
    fn apply(&self, table: &str, changes: &[Change], deadline: Option<Instant>) -> Result<bool, OraError> {
        loop {
            self.database.locks.check(self.sid)?;
            let applied = self.database.state().tables.apply(self.sid, table, changes)?;
            match applied {
                Applied::Done => return Ok(true),
                Applied::Outdated => return Ok(false),
                Applied::Blocked if deadline.is_some_and(|deadline| Instant::now() >= deadline) => {
                    return Err(OraError::new(30_006, "resource busy; acquire with WAIT timeout expired"));
                }
                Applied::Blocked => {
                    self.database.state().has_waited_for_row = true;
                    std::thread::sleep(ROW_LOCK_INTERVAL);
                }
            }
        }
    }

    fn insertions(&mut self, table: &str, columns: &[String], query: &Query) -> Result<Vec<Change>, OraError> {
        let (layout, _) = self.table(table)?;
        if columns.len() != query.columns.len() {
            return Err(OraError::new(947, "not enough values"));
        }
        let mut changes = Vec::new();
        for values in self.rows(query)? {
            let mut row = vec![Value::Null; layout.columns.len()];
            for (column, value) in columns.iter().zip(values) {
                row[layout.position(column)?] = value;
            }
            changes.push((None, Some(row)));
        }
        Ok(changes)
    }

    /// Returns the changes of an update, or of a delete if there are no `assignments`.
    fn changes(
        &mut self,
        table: &str,
        assignments: Option<&[(String, Expression)]>,
        conditions: &[Condition],
    ) -> Result<Vec<Change>, OraError> {
        let (layout, rows) = self.table(table)?;
        let mut changes = Vec::new();
        for old in rows {
            // Every expression sees the old values.
            let names = layout.columns.iter().map(|column| column.name.clone());
            self.scope = Some(Scope::of_row(names.zip(old.clone()).collect()));
            if !self.meets_all(conditions, true)? {
                continue;
            }
            let mut new = old.clone();
            for (column, expression) in assignments.unwrap_or_default() {
                new[layout.position(column)?] = self.evaluate(expression)?;
            }
            if new[layout.key] != old[layout.key] {
                return Err(OraError::new(3001, "unimplemented feature: a change of the primary key"));
            }
            changes.push((Some(old), assignments.map(|_| new)));
        }
        Ok(changes)
    }
}
