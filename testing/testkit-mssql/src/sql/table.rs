//! Parses the statements that create and change tables. Each function starts after the statement's keywords.

use super::ast::{Change, Expression, NewColumn, Statement};
use super::parser::{Parsed, Parser};

impl Parser {
    pub(super) fn create_table(&mut self) -> Parsed<Statement> {
        Ok(Statement::CreateTable(self.path()?.join("."), self.in_parentheses(Self::new_column)?))
    }

    fn new_column(&mut self) -> Parsed<NewColumn> {
        let (name, kind) = (self.name()?, self.data_type()?);
        if self.eat_word("COLLATE") {
            self.name()?;
        }
        let is_required = self.eat_words(&["NOT", "NULL"]);
        let is_key = self.eat_words(&["PRIMARY", "KEY"]);
        Ok(NewColumn { name, kind, is_required: is_required || is_key, is_key })
    }

    /// Only `INSERT … SELECT` is supported.
    pub(super) fn insert(&mut self) -> Parsed<Statement> {
        let (table, columns) = (self.path()?.join("."), self.in_parentheses(Self::name)?);
        Ok(Statement::Change(table, Change::Insert(columns, Box::new(self.select(0)?))))
    }

    pub(super) fn update(&mut self) -> Parsed<Statement> {
        let table = self.path()?.join(".");
        self.expect_word("SET")?;
        let assignments = self.separated(|parser| {
            let column = parser.name()?;
            parser.expect_symbol("=")?;
            Ok((column, parser.expression()?))
        })?;
        Ok(Statement::Change(table, Change::Update(assignments, self.required_condition()?)))
    }

    pub(super) fn delete(&mut self) -> Parsed<Statement> {
        Ok(Statement::Change(self.path()?.join("."), Change::Delete(self.required_condition()?)))
    }

    fn required_condition(&mut self) -> Parsed<Expression> {
        self.expect_word("WHERE")?;
        self.expression()
    }

    fn in_parentheses<T>(&mut self, item: fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        self.expect_symbol("(")?;
        let items = self.separated(item)?;
        self.expect_symbol(")")?;
        Ok(items)
    }

    fn separated<T>(&mut self, item: fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.eat_symbol(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }
}
