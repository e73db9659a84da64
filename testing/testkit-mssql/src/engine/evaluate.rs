//! Evaluates expressions.

use std::cmp::Ordering;

use super::error::{Stop, no_column, no_variable};
use super::run::{Run, cast};
use super::views::Column;
use crate::sql::ast::{Expression, Operator};
use crate::wire::tokens::SqlError;
use crate::wire::types::Value;

/// A joined row, with the alias, columns and values of each view in the `FROM` clause.
#[derive(Debug, Clone, Default)]
pub(super) struct Row<'a> {
    pub(super) parts: Vec<(&'a str, &'a [Column], Vec<Value>)>,
}

impl Row<'_> {
    fn column(&self, alias: Option<&str>, name: &str) -> Option<&Value> {
        let parts =
            self.parts.iter().filter(|(source, ..)| alias.is_none_or(|alias| alias.eq_ignore_ascii_case(source)));
        parts.into_iter().find_map(|(_, columns, values)| {
            let index = columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))?;
            values.get(index)
        })
    }
}

/// Returns whether a condition is true. NULL counts as false.
pub(super) fn is_true(value: &Value) -> bool {
    *value != Value::Null && value.to_integer() != 0
}

impl Run<'_> {
    pub(super) fn evaluate(&mut self, expression: &Expression, row: &Row<'_>) -> Result<Value, Stop> {
        match expression {
            Expression::Value(value) => Ok(value.clone()),
            Expression::Variable(name) => {
                let found = self.variables.get(name).map(|(_, value)| value.clone());
                Ok(found.ok_or_else(|| no_variable(name))?)
            }
            Expression::Global(name) => self.global(name),
            Expression::Column(alias, name) => match row.column(alias.as_deref(), name) {
                Some(value) => Ok(value.clone()),
                None => Err(no_column(name).into()),
            },
            Expression::Call(name, arguments) => self.function(name, arguments, row),
            Expression::Not(inner) => Ok(match self.evaluate(inner, row)? {
                Value::Null => Value::Null,
                value => Value::Bit(!is_true(&value)),
            }),
            Expression::Negative(inner) => Ok(match self.evaluate(inner, row)? {
                Value::Null => Value::Null,
                value => Value::Int(-value.to_integer()),
            }),
            Expression::Operation(operator, left, right) => self.operation(*operator, left, right, row),
            Expression::Cast(inner, kind) => Ok(cast(&self.evaluate(inner, row)?, *kind)),
            Expression::Case { when, otherwise } => self.case(when, otherwise.as_deref(), row),
            Expression::NextValue(name) => Ok(Value::Int(self.draw(name, 1)?)),
            Expression::Exists(select) => Ok(Value::Bit(!self.run_query(select)?.1.is_empty())),
        }
    }

    fn operation(
        &mut self,
        operator: Operator,
        left: &Expression,
        right: &Expression,
        row: &Row<'_>,
    ) -> Result<Value, Stop> {
        let left = self.evaluate(left, row)?;
        // Short-circuit, because a function on the right may have side effects.
        match (operator, &left) {
            (Operator::And, value) if *value != Value::Null && !is_true(value) => return Ok(Value::Bit(false)),
            (Operator::Or, value) if is_true(value) => return Ok(Value::Bit(true)),
            _ => {}
        }
        let right = self.evaluate(right, row)?;
        match operator {
            Operator::And => Ok(match (is_true(&left), is_true(&right)) {
                (true, true) => Value::Bit(true),
                (_, false) if right != Value::Null => Value::Bit(false),
                _ => Value::Null,
            }),
            Operator::Or if is_true(&right) => Ok(Value::Bit(true)),
            Operator::Or if left == Value::Null || right == Value::Null => Ok(Value::Null),
            Operator::Or => Ok(Value::Bit(false)),
            _ if left == Value::Null || right == Value::Null => Ok(Value::Null),
            Operator::Equal => Ok(comparison(&left, &right, |order| order == Ordering::Equal)),
            Operator::Unequal => Ok(comparison(&left, &right, |order| order != Ordering::Equal)),
            Operator::Less => Ok(comparison(&left, &right, |order| order == Ordering::Less)),
            Operator::AtMost => Ok(comparison(&left, &right, |order| order != Ordering::Greater)),
            Operator::Greater => Ok(comparison(&left, &right, |order| order == Ordering::Greater)),
            Operator::AtLeast => Ok(comparison(&left, &right, |order| order != Ordering::Less)),
            Operator::Add | Operator::Subtract | Operator::Multiply | Operator::Divide | Operator::Modulo => {
                Ok(arithmetic(operator, &left, &right)?)
            }
        }
    }

    fn case(
        &mut self,
        when: &[(Expression, Expression)],
        otherwise: Option<&Expression>,
        row: &Row<'_>,
    ) -> Result<Value, Stop> {
        for (condition, value) in when {
            if is_true(&self.evaluate(condition, row)?) {
                return self.evaluate(value, row);
            }
        }
        otherwise.map_or(Ok(Value::Null), |otherwise| self.evaluate(otherwise, row))
    }
}

fn comparison(left: &Value, right: &Value, predicate: impl Fn(Ordering) -> bool) -> Value {
    compare(left, right).map_or(Value::Null, |order| Value::Bit(predicate(order)))
}

/// Compares two values. Text is compared as in the default collation, which ignores case and trailing spaces.
pub(super) fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::Null, _) | (_, Value::Null) => None,
        (Value::Text(left), Value::Text(right)) => {
            Some(left.trim_end().to_lowercase().cmp(&right.trim_end().to_lowercase()))
        }
        (Value::Binary(left), Value::Binary(right)) => Some(left.cmp(right)),
        (left, right) => Some(left.to_integer().cmp(&right.to_integer())),
    }
}

fn arithmetic(operator: Operator, left: &Value, right: &Value) -> Result<Value, SqlError> {
    if let (Operator::Add, Value::Text(left), Value::Text(right)) = (operator, left, right) {
        return Ok(Value::Text(format!("{left}{right}")));
    }
    let (left, right) = (left.to_integer(), right.to_integer());
    let result = match operator {
        Operator::Add => left.checked_add(right),
        Operator::Subtract => left.checked_sub(right),
        Operator::Multiply => left.checked_mul(right),
        Operator::Divide | Operator::Modulo if right == 0 => {
            return Err(SqlError::new(8134, "Divide by zero error encountered."));
        }
        Operator::Divide => left.checked_div(right),
        _ => left.checked_rem(right),
    };
    result
        .map(Value::Int)
        .ok_or_else(|| SqlError::new(8115, "Arithmetic overflow error converting expression to data type bigint."))
}
