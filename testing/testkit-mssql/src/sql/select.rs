//! Parses `SELECT`, with sources, joins and a condition.

use super::ast::{Expression, Select, Source};
use super::parser::{Parsed, Parser};

/// The nesting limit, which keeps a client from overflowing the stack.
const MAX_DEPTH: usize = 32;

impl Parser {
    pub(super) fn select(&mut self, depth: usize) -> Parsed<Select> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        self.expect_word("SELECT")?;
        let mut items = Vec::new();
        loop {
            items.push(self.item()?);
            if !self.eat_symbol(",") {
                break;
            }
        }
        let from = if self.eat_word("FROM") { self.sources()? } else { Vec::new() };
        let condition = if self.eat_word("WHERE") { Some(self.expression()?) } else { None };
        Ok(Select { items, from, condition })
    }

    fn item(&mut self) -> Parsed<(Expression, String)> {
        let value = self.expression()?;
        let name = if self.eat_word("AS") {
            self.name()?
        } else if let Expression::Column(_, name) = &value {
            name.clone()
        } else {
            String::new()
        };
        Ok((value, name))
    }

    fn sources(&mut self) -> Parsed<Vec<Source>> {
        let mut sources = vec![self.source()?];
        while self.eat_words(&["LEFT", "JOIN"]) {
            sources.push(self.source()?);
        }
        Ok(sources)
    }

    fn source(&mut self) -> Parsed<Source> {
        let view = self.path()?.join(".");
        let alias = if self.eat_word("AS") { self.name()? } else { view.clone() };
        let on = self.eat_word("ON").then(|| self.expression()).transpose()?;
        Ok(Source { view, alias, on })
    }
}
