//! Executes `SELECT` statements and subqueries.

use super::error::{Stop, no_column};
use super::evaluate::{Row, compare, is_true};
use super::run::Run;
use super::views::{Column, View};
use crate::sql::ast::{Expression, Select};
use crate::wire::types::{Type, Value};

/// Names and types of the columns.
type Headers = Vec<(String, Type)>;

impl Run<'_> {
    /// Executes a top-level `SELECT` and sends its rows to the client.
    pub(super) fn select_statement(&mut self, select: &Select) -> Result<(), Stop> {
        let (headers, rows) = self.run_query(select)?;
        self.reply.columns(&headers);
        for row in &rows {
            self.reply.row(&headers, row);
        }
        self.done(Some(rows.len() as u64));
        Ok(())
    }

    /// Runs a query and returns its columns and rows.
    pub(super) fn run_query(&mut self, select: &Select) -> Result<(Headers, Vec<Vec<Value>>), Stop> {
        let views = select.from.iter().map(|source| self.view(&source.view)).collect::<Result<Vec<_>, _>>()?;
        let source_columns: Vec<(&str, &[Column])> = select
            .from
            .iter()
            .zip(&views)
            .map(|(source, view)| (source.alias.as_str(), view.columns.as_slice()))
            .collect();
        // The server checks the names before it reads any row.
        for (item, _) in &select.items {
            if let Expression::Column(_, name) = item
                && !views.iter().flat_map(|view| &view.columns).any(|column| column.name.eq_ignore_ascii_case(name))
            {
                return Err(no_column(name).into());
            }
        }
        let mut ordered = Vec::new();
        for row in self.join_sources(select, &views)? {
            ordered.push((select.order.as_ref().map_or(Ok(Value::Null), |order| self.evaluate(order, &row))?, row));
        }
        // NULL sorts first.
        let by_null = |left: &Value, right: &Value| (*left != Value::Null).cmp(&(*right != Value::Null));
        ordered.sort_by(|(left, _), (right, _)| compare(left, right).unwrap_or_else(|| by_null(left, right)));
        let mut rows = Vec::new();
        for (_, row) in ordered.iter().take(select.top.unwrap_or(usize::MAX)) {
            rows.push(select.items.iter().map(|(value, _)| self.evaluate(value, row)).collect::<Result<Vec<_>, _>>()?);
        }
        let headers = self.headers(select, &source_columns, &rows);
        Ok((headers, rows))
    }

    fn headers(&self, select: &Select, source_columns: &[(&str, &[Column])], rows: &[Vec<Value>]) -> Headers {
        let mut headers = Headers::new();
        for (value, name) in &select.items {
            let index = headers.len();
            let first_non_null = || rows.iter().filter_map(|row| row.get(index)).find(|value| **value != Value::Null);
            let kind = self.type_of(value, source_columns).or_else(|| first_non_null().map(Value::kind));
            headers.push((name.clone(), kind.unwrap_or(Type::Int)));
        }
        headers
    }

    /// Returns the rows of all sources, joined and filtered. A source with an `ON` condition is left-joined.
    fn join_sources<'v>(&mut self, select: &'v Select, views: &'v [View]) -> Result<Vec<Row<'v>>, Stop> {
        let mut rows = vec![Row::default()];
        for (source, view) in select.from.iter().zip(views) {
            let mut extended = Vec::new();
            for row in &rows {
                let mut has_match = false;
                for values in &view.rows {
                    let mut row = row.clone();
                    row.parts.push((source.alias.as_str(), view.columns.as_slice(), values.clone()));
                    let is_match = match &source.on {
                        Some(on) => is_true(&self.evaluate(on, &row)?),
                        None => true,
                    };
                    if is_match {
                        has_match = true;
                        extended.push(row);
                    }
                }
                if source.on.is_some() && !has_match {
                    let mut row = row.clone();
                    let nulls = vec![Value::Null; view.columns.len()];
                    row.parts.push((source.alias.as_str(), view.columns.as_slice(), nulls));
                    extended.push(row);
                }
            }
            rows = extended;
        }
        let mut kept = Vec::new();
        for row in rows {
            let is_match = match &select.condition {
                Some(condition) => is_true(&self.evaluate(condition, &row)?),
                None => true,
            };
            if is_match {
                kept.push(row);
            }
        }
        Ok(kept)
    }
}
