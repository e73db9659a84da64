//! Runs queries on the views and tables, and evaluates the SQL functions.

use std::time::SystemTime;

use super::{Execution, undeclared, views};
use crate::database::{Column, OraError, Outcome, Value};
use crate::plsql::{Call, Condition, Expression, Query};
use crate::tables::{Layout, Values};

/// The Julian day number of the Unix epoch.
const UNIX_EPOCH_JULIAN_DAY: i64 = 2_440_588;
const INVALID_IDENTIFIER: u32 = 904;

/// The value of each column, with its name as `ALIAS.COLUMN`.
type Row = Vec<(String, Value)>;

/// What the names in a query's expressions refer to.
#[derive(Default)]
pub(super) struct Scope {
    row: Row,
    row_number: usize,
    /// The rows that `MAX` ranges over.
    group: Vec<Row>,
}

impl Scope {
    pub(super) fn of_row(row: Row) -> Self {
        Self { row, ..Self::default() }
    }
}

impl Execution<'_> {
    pub(super) fn select(&mut self, query: &Query) -> Result<Outcome, OraError> {
        let rows = self.rows(query)?;
        let is_number = |index: usize| rows.iter().any(|row| matches!(row[index], Value::Number(_)));
        let columns = query.columns.iter().enumerate();
        let columns = columns.map(|(index, (name, _))| Column { name: name.clone(), is_number: is_number(index) });
        Ok(Outcome::Rows { columns: columns.collect(), rows })
    }

    /// Returns the rows of a query. A subquery can't refer to the columns of the statement around it.
    pub(super) fn rows(&mut self, query: &Query) -> Result<Vec<Values>, OraError> {
        let outer = self.scope.take();
        let mut found = self.join(query)?;
        let mut group = Vec::new();
        if query.is_aggregate {
            group = std::mem::replace(&mut found, vec![Row::new()]);
        }
        let mut rows = Vec::new();
        for row in found {
            self.scope = Some(Scope { row, row_number: rows.len() + 1, group: group.clone() });
            let values = query.columns.iter().map(|(_, expression)| self.evaluate(expression));
            let values = values.collect::<Result<Vec<_>, _>>()?;
            rows.push((self.evaluate_all(&query.order)?, values));
        }
        rows.sort_by(|(one, _), (other, _)| one.cmp(other));
        self.scope = outer;
        Ok(rows.into_iter().map(|(_, values)| values).take(query.limit.unwrap_or(usize::MAX)).collect())
    }

    /// Returns a table as this session sees it. The rows are in descending order, so that a query needs `ORDER BY`.
    pub(super) fn table(&self, name: &str) -> Result<(Layout, Vec<Values>), OraError> {
        let name = self.qualify(name)?;
        let (layout, rows) = self.database.state().tables.read(Some(self.sid), &name)?;
        Ok((layout, rows.into_values().rev().collect()))
    }

    /// Returns the rows of a table or a view.
    fn source(&self, name: &str, alias: &str) -> Result<Vec<Row>, OraError> {
        let qualify = |(column, value): (&str, Value)| (format!("{alias}.{column}"), value);
        let Ok((layout, rows)) = self.table(name) else {
            let rows = views::rows(self.database, name)?.into_iter();
            return Ok(rows.map(|row| row.into_iter().map(qualify).collect()).collect());
        };
        let names = || layout.columns.iter().map(|column| column.name.as_str());
        Ok(rows.into_iter().map(|row| names().zip(row).map(qualify).collect()).collect())
    }

    /// Returns the combinations of the views' rows that meet all conditions.
    fn join(&mut self, query: &Query) -> Result<Vec<Row>, OraError> {
        let mut joined = vec![Row::new()];
        for (index, (view, alias)) in query.views.iter().enumerate() {
            let rows = self.source(view, alias)?;
            for left in std::mem::take(&mut joined) {
                for right in &rows {
                    let row = [&left[..], right].concat();
                    self.scope = Some(Scope { row, row_number: joined.len() + 1, group: Vec::new() });
                    if self.meets_all(&query.conditions, index + 1 == query.views.len())? {
                        joined.extend(self.scope.take().map(|scope| scope.row));
                    }
                }
            }
        }
        Ok(joined)
    }

    /// Checks the current row. Until it is complete, skips the conditions on columns that it doesn't have yet.
    pub(super) fn meets_all(&mut self, conditions: &[Condition], is_complete: bool) -> Result<bool, OraError> {
        for condition in conditions {
            match self.meets(condition) {
                Ok(true) => {}
                Err(error) if error.code == INVALID_IDENTIFIER && !is_complete => {}
                other => return other,
            }
        }
        Ok(true)
    }

    fn meets(&mut self, condition: &Condition) -> Result<bool, OraError> {
        match condition {
            Condition::In(left, choices) => {
                let left = to_text(&self.evaluate(left)?);
                let choices = self.evaluate_all(choices)?;
                Ok(left.is_some() && choices.iter().any(|choice| to_text(choice) == left))
            }
            Condition::StartsWith(left, prefix) => {
                Ok(to_text(&self.evaluate(left)?).is_some_and(|text| text.starts_with(prefix)))
            }
            Condition::Compare(left, orderings, right) => match (self.evaluate(left)?, self.evaluate(right)?) {
                (Value::Null, _) | (_, Value::Null) => Ok(false),
                (Value::Number(left), Value::Number(right)) => Ok(orderings.contains(&left.cmp(&right))),
                (Value::Text(left), Value::Text(right)) => Ok(orderings.contains(&left.cmp(&right))),
                _ => Err(OraError::new(1722, "invalid number")),
            },
            Condition::Any(alternatives) => {
                alternatives.iter().try_fold(false, |is_met, all| Ok(is_met || self.meets_all(all, true)?))
            }
            Condition::NotExists(query) => Ok(self.rows(query)?.is_empty()),
        }
    }

    pub(super) fn evaluate_all<'e>(
        &mut self,
        expressions: impl IntoIterator<Item = &'e Expression>,
    ) -> Result<Vec<Value>, OraError> {
        expressions.into_iter().map(|expression| self.evaluate(expression)).collect()
    }

    /// Evaluates a column or an SQL function.
    pub(super) fn column_or_function(&mut self, call: &Call) -> Result<Value, OraError> {
        if let ("MAX", [(_, argument)]) = (call.routine.as_str(), &call.arguments[..]) {
            return self.maximum(argument);
        }
        let arguments = self.evaluate_all(call.arguments.iter().map(|(_, argument)| argument))?;
        Ok(match (call.routine.as_str(), &arguments[..]) {
            ("SYSTIMESTAMP", []) => views::timestamp(SystemTime::now()),
            ("SQL%ROWCOUNT", []) => Value::Number(self.row_count as i64),
            ("CONCAT", [_, _]) => Value::Text(arguments.iter().filter_map(to_text).collect()),
            ("SYS_EXTRACT_UTC", [time]) => time.clone(),
            // NULL sorts first, so any NULL argument is the result.
            ("LEAST", [left, right]) => left.min(right).clone(),
            ("TO_CHAR", [Value::Null, _]) => Value::Null,
            ("TO_CHAR", [Value::Number(time), Value::Text(format)]) => format_time(*time, format)?,
            (name, []) => return self.column(name),
            (name, _) => return Err(undeclared(name)),
        })
    }

    fn column(&self, name: &str) -> Result<Value, OraError> {
        let scope = self.scope.as_ref().ok_or_else(|| undeclared(name))?;
        if name == "ROWNUM" {
            return Ok(Value::Number(scope.row_number as i64));
        }
        let is_named = |column: &str| column == name || column.rsplit_once('.').is_some_and(|(_, bare)| bare == name);
        let found = scope.row.iter().find(|(column, _)| is_named(column)).map(|(_, value)| value.clone());
        found.ok_or_else(|| OraError::new(INVALID_IDENTIFIER, format!("\"{name}\": invalid identifier")))
    }

    fn maximum(&mut self, argument: &Expression) -> Result<Value, OraError> {
        let scope = self.scope.take().ok_or_else(|| undeclared("MAX"))?;
        let mut maximum = Value::Null;
        for row in &scope.group {
            self.scope = Some(Scope::of_row(row.clone()));
            maximum = maximum.max(self.evaluate(argument)?);
        }
        self.scope = Some(scope);
        Ok(maximum)
    }
}

/// Converts a value implicitly, as a comparison or a concatenation does.
fn to_text(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Number(number) => Some(number.to_string()),
        Value::Text(text) => Some(text.clone()),
    }
}

/// Formats microseconds since 1970. The format's elements are separated by spaces.
fn format_time(micros: i64, format: &str) -> Result<Value, OraError> {
    let seconds = micros / 1_000_000;
    let element = |element| match element {
        "J" => Ok((seconds / 86_400 + UNIX_EPOCH_JULIAN_DAY).to_string()),
        "SSSSS" => Ok(format!("{:05}", seconds % 86_400)),
        "FF6" => Ok(format!("{:06}", micros % 1_000_000)),
        _ => Err(OraError::new(1821, "date format not recognized")),
    };
    Ok(Value::Text(format.split(' ').map(element).collect::<Result<Vec<_>, _>>()?.join(" ")))
}
