//! Parses `SELECT`, with a limit, sources, joins, a condition and an order.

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
        let top = self.eat_word("TOP").then(|| self.top()).transpose()?;
        let mut items = Vec::new();
        loop {
            items.push(self.item(depth)?);
            if !self.eat_symbol(",") {
                break;
            }
        }
        let from = if self.eat_word("FROM") { self.sources(depth)? } else { Vec::new() };
        let condition = if self.eat_word("WHERE") { Some(self.or(depth + 1)?) } else { None };
        let order = self.eat_words(&["ORDER", "BY"]).then(|| self.or(depth + 1)).transpose()?;
        Ok(Select { items, from, condition, order, top })
    }

    fn top(&mut self) -> Parsed<usize> {
        self.expect_symbol("(")?;
        let count = usize::try_from(self.number()?).map_err(|_| self.unexpected())?;
        self.expect_symbol(")")?;
        Ok(count)
    }

    fn item(&mut self, depth: usize) -> Parsed<(Expression, String)> {
        let value = self.or(depth + 1)?;
        let name = if self.eat_word("AS") {
            self.name()?
        } else if let Expression::Column(_, name) = &value {
            name.clone()
        } else {
            String::new()
        };
        Ok((value, name))
    }

    fn sources(&mut self, depth: usize) -> Parsed<Vec<Source>> {
        let mut sources = vec![self.source(depth)?];
        while self.eat_words(&["LEFT", "JOIN"]) {
            sources.push(self.source(depth)?);
        }
        Ok(sources)
    }

    fn source(&mut self, depth: usize) -> Parsed<Source> {
        let view = self.path()?.join(".");
        let alias = if self.eat_word("AS") { self.name()? } else { view.clone() };
        let on = self.eat_word("ON").then(|| self.or(depth + 1)).transpose()?;
        Ok(Source { view, alias, on })
    }
}
