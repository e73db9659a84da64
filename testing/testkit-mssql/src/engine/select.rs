//! `SELECT`.

use super::error::Stop;
use super::evaluate::{Row, truth};
use super::run::Run;
use super::views::{Column, View};
use crate::sql::ast::{Expression, Select};
use crate::wire::tokens::SqlError;
use crate::wire::types::{Type, Value};

/// Names and types of the columns.
type Heads = Vec<(String, Type)>;

/// A row limit that no realistic join of these views reaches.
const MAX_ROWS: usize = 1_000_000;

impl Run<'_> {
    /// A `SELECT` that stands alone: its rows go to the client.
    pub(super) fn select_statement(&mut self, select: &Select) -> Result<(), Stop> {
        let (heads, rows) = self.rows(select)?;
        self.reply.columns(&heads);
        for row in &rows {
            self.reply.row(&heads, row);
        }
        self.done(Some(rows.len() as u64));
        Ok(())
    }

    /// The rows of a query.
    pub(super) fn rows(&mut self, select: &Select) -> Result<(Heads, Vec<Vec<Value>>), Stop> {
        let views = self.views(select)?;
        let shapes: Vec<(&str, &[Column])> = select
            .from
            .iter()
            .zip(&views)
            .map(|(source, view)| (source.alias.as_str(), view.columns.as_slice()))
            .collect();
        let joined = self.joined(select, &views)?;
        if let [(Expression::Count, name)] = select.items.as_slice() {
            let count = i64::try_from(joined.len()).unwrap_or(i64::MAX);
            return Ok((vec![(name.clone(), Type::Int)], vec![vec![Value::Int(count)]]));
        }
        let mut rows = Vec::new();
        for row in &joined {
            rows.push(select.items.iter().map(|(value, _)| self.evaluate(value, row)).collect::<Result<Vec<_>, _>>()?);
        }
        let heads = self.heads(select, &shapes, &rows);
        Ok((heads, rows))
    }

    fn heads(&self, select: &Select, shapes: &[(&str, &[Column])], rows: &[Vec<Value>]) -> Heads {
        let mut heads = Heads::new();
        for (value, name) in &select.items {
            let place = heads.len();
            let first = || rows.iter().filter_map(|row| row.get(place)).find(|value| **value != Value::Null);
            let kind = self.type_of(value, shapes).or_else(|| first().map(Value::kind));
            heads.push((name.clone(), kind.unwrap_or(Type::Int)));
        }
        heads
    }

    fn views(&mut self, select: &Select) -> Result<Vec<View>, Stop> {
        let mut views = Vec::new();
        for source in &select.from {
            views.push(self.view(&source.view)?);
        }
        Ok(views)
    }

    /// The rows of all sources, joined and filtered.
    fn joined<'v>(&mut self, select: &'v Select, views: &'v [View]) -> Result<Vec<Row<'v>>, Stop> {
        let mut rows = vec![Row::default()];
        for (source, view) in select.from.iter().zip(views) {
            let mut longer = Vec::new();
            for row in &rows {
                let mut found = false;
                for values in &view.rows {
                    let mut row = row.clone();
                    row.parts.push((source.alias.as_str(), view.columns.as_slice(), values.clone()));
                    let fits = match &source.on {
                        Some(on) => truth(&self.evaluate(on, &row)?),
                        None => true,
                    };
                    if fits {
                        found = true;
                        longer.push(row);
                    }
                }
                if source.outer && !found {
                    let mut row = row.clone();
                    let nothing = vec![Value::Null; view.columns.len()];
                    row.parts.push((source.alias.as_str(), view.columns.as_slice(), nothing));
                    longer.push(row);
                }
                if longer.len() > MAX_ROWS {
                    return Err(SqlError::new(701, "There is insufficient system memory to run this query.").into());
                }
            }
            rows = longer;
        }
        let mut kept = Vec::new();
        for row in rows {
            let fits = match &select.condition {
                Some(condition) => truth(&self.evaluate(condition, &row)?),
                None => true,
            };
            if fits {
                kept.push(row);
            }
        }
        Ok(kept)
    }
}
