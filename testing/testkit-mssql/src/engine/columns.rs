//! Infers the column types of a `SELECT` from its expressions. The result values aren't enough: NULL has no type.

use super::run::Run;
use super::views::Column;
use crate::sql::ast::{Expression, Operator};
use crate::wire::types::{Type, Value};

/// The columns of each view in the `FROM` clause, by alias.
pub(super) type SourceColumns<'a> = [(&'a str, &'a [Column])];

impl Run<'_> {
    /// Returns the type of an expression, if it is known without evaluating it.
    pub(super) fn type_of(&self, expression: &Expression, source_columns: &SourceColumns<'_>) -> Option<Type> {
        match expression {
            Expression::Value(Value::Null) => None,
            Expression::Value(value) => Some(value.kind()),
            Expression::Variable(name) => self.variables.get(name).map(|(kind, _)| *kind),
            Expression::Global(name) => Some(match name.as_str() {
                "spid" => Type::SmallInt,
                _ => Type::Int,
            }),
            Expression::Column(alias, name) => {
                let mut sources = source_columns.iter();
                let matches_alias =
                    |source: &str| alias.as_ref().is_none_or(|alias| alias.eq_ignore_ascii_case(source));
                let found = sources.find_map(|(alias, columns)| {
                    let mut columns = columns.iter().filter(|_| matches_alias(alias));
                    columns.find(|column| column.name.eq_ignore_ascii_case(name)).map(|column| column.kind)
                });
                // If the column isn't found, assume `nvarchar(128)`, SQL Server's type for names.
                found.or(Some(Type::Text(Some(128))))
            }
            Expression::Call(name, arguments) => self.type_of_call(name, arguments, source_columns),
            Expression::Not(_) | Expression::Exists(_) => Some(Type::Bit),
            Expression::Negative(inner) => self.type_of(inner, source_columns),
            Expression::Operation(operator, left, right) => match operator {
                Operator::Add | Operator::Subtract | Operator::Multiply | Operator::Divide | Operator::Modulo => {
                    wider(self.type_of(left, source_columns), self.type_of(right, source_columns))
                }
                _ => Some(Type::Bit),
            },
            Expression::Cast(_, kind) => Some(*kind),
            Expression::Case { when, otherwise, .. } => {
                let branches = when.iter().map(|(_, value)| value).chain(otherwise.as_deref());
                branches.map(|value| self.type_of(value, source_columns)).fold(None, wider)
            }
            Expression::NextValue(name) => {
                let found = self.server.sequences().get(&self.state.database, name).map(|sequence| sequence.kind);
                found.or(Some(Type::BigInt))
            }
        }
    }

    fn type_of_call(&self, name: &str, arguments: &[Expression], source_columns: &SourceColumns<'_>) -> Option<Type> {
        let unqualified = name.rsplit('.').next().unwrap_or(name).to_uppercase();
        match unqualified.as_str() {
            "DATEDIFF" | "DB_ID" | "OBJECT_ID" | "LEN" | "HAS_PERMS_BY_NAME" => Some(Type::Int),
            "DATEDIFF_BIG" => Some(Type::BigInt),
            "XACT_STATE" | "APPLOCK_TEST" => Some(Type::SmallInt),
            "SYSUTCDATETIME" => Some(Type::DateTime),
            "ISNULL" => arguments.iter().find_map(|argument| self.type_of(argument, source_columns)),
            // The type depends on the property, so it is known only after evaluation.
            "SERVERPROPERTY" | "DATABASEPROPERTYEX" => None,
            _ => Some(Type::Text(Some(4000))),
        }
    }
}

/// Returns the type that can represent values of both types.
fn wider(left: Option<Type>, right: Option<Type>) -> Option<Type> {
    let rank = |kind: &Type| match kind {
        Type::Bit => 0,
        Type::TinyInt => 1,
        Type::SmallInt => 2,
        Type::Int => 3,
        Type::BigInt => 4,
        Type::Binary => 5,
        Type::DateTime => 6,
        Type::Text(_) => 7,
    };
    match (left, right) {
        (Some(Type::Text(_)), Some(Type::Text(_))) => Some(Type::Text(Some(4000))),
        (Some(left), Some(right)) => Some(if rank(&left) >= rank(&right) { left } else { right }),
        (one, other) => one.or(other),
    }
}
