//! Parses `SELECT`, with sources, joins and a condition.

use super::ast::{Expression, Select, Source};
use super::expression::reserved;
use super::lexer::Token;
use super::parser::{Parsed, Parser};

/// The nesting limit, which keeps a client from overflowing the stack.
const MAX_DEPTH: usize = 32;

impl Parser {
    pub(super) fn select(&mut self, depth: usize) -> Parsed<Select> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        self.need_word("SELECT")?;
        let mut items = Vec::new();
        loop {
            items.push(self.item()?);
            if !self.skip(",") {
                break;
            }
        }
        let from = if self.word("FROM") { self.sources()? } else { Vec::new() };
        let condition = if self.word("WHERE") { Some(self.expression()?) } else { None };
        Ok(Select { items, from, condition })
    }

    fn item(&mut self) -> Parsed<(Expression, String)> {
        let value = self.expression()?;
        let name = if self.word("AS") {
            match self.peek() {
                Some(Token::Text(text)) => {
                    let text = text.clone();
                    self.next();
                    text
                }
                _ => self.name()?,
            }
        } else if self.alias_follows() {
            self.name()?
        } else if let Expression::Column(_, name) = &value {
            name.clone()
        } else {
            String::new()
        };
        Ok((value, name))
    }

    fn alias_follows(&self) -> bool {
        match self.peek() {
            Some(Token::Name(_)) => true,
            Some(Token::Word(word)) => {
                let other = ["WITH", "THROW", "RAISERROR", "BREAK", "CONTINUE"];
                !reserved(self.peek()) && !other.iter().any(|known| word.eq_ignore_ascii_case(known))
            }
            _ => false,
        }
    }

    fn sources(&mut self) -> Parsed<Vec<Source>> {
        let mut sources = vec![self.source(false)?];
        loop {
            let outer = if self.skip(",") {
                sources.push(self.source(false)?);
                continue;
            } else if self.words(&["LEFT", "OUTER", "JOIN"]) || self.words(&["LEFT", "JOIN"]) {
                true
            } else if self.words(&["INNER", "JOIN"]) || self.word("JOIN") {
                false
            } else {
                return Ok(sources);
            };
            let mut source = self.source(outer)?;
            self.need_word("ON")?;
            source.on = Some(self.expression()?);
            sources.push(source);
        }
    }

    fn source(&mut self, outer: bool) -> Parsed<Source> {
        let path = self.path()?;
        let view = path.join(".");
        self.word("AS");
        let alias = if self.alias_follows() { self.name()? } else { path.last().cloned().unwrap_or_default() };
        Ok(Source { view, alias, on: None, outer })
    }
}
