//! Parses statements.

use super::ast::{Argument, Expression, NewSequence, Statement};
use super::expression::reserved;
use super::lexer::Token;
use super::parser::{Parsed, Parser};
use crate::wire::types::{Type, Value};

/// The nesting limit, which keeps a client from overflowing the stack.
const MAX_DEPTH: usize = 32;

impl Parser {
    pub(super) fn statement(&mut self) -> Parsed<Statement> {
        self.nested(0)
    }

    fn nested(&mut self, depth: usize) -> Parsed<Statement> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        if self.word("BEGIN") {
            return self.begin(depth);
        }
        if self.word("IF") {
            return self.condition(depth);
        }
        if self.word("WHILE") {
            let condition = self.expression()?;
            return Ok(Statement::While { condition, body: Box::new(self.nested(depth + 1)?) });
        }
        self.simple()
    }

    fn notice(&mut self) -> Parsed<Statement> {
        self.need("(")?;
        let text = self.expression()?;
        let is_supported = self.skip(",") && self.number()? == 0 && self.skip(",") && self.number()? == 1;
        match is_supported && self.skip(")") && self.words(&["WITH", "NOWAIT"]) {
            true => Ok(Statement::Notice(text)),
            false => Err(self.unexpected()),
        }
    }

    fn simple(&mut self) -> Parsed<Statement> {
        if self.is_word(0, "SELECT") {
            return Ok(Statement::Select(Box::new(self.select(0)?)));
        }
        if self.word("DECLARE") {
            return self.declare();
        }
        if self.word("SET") {
            return self.set();
        }
        if self.word("EXEC") || self.word("EXECUTE") {
            return self.call();
        }
        if self.word("COMMIT") {
            self.transaction_keyword();
            return Ok(Statement::Commit);
        }
        if self.word("ROLLBACK") {
            self.transaction_keyword();
            return Ok(Statement::Rollback);
        }
        if self.word("KILL") {
            return Ok(Statement::Kill(self.number()?));
        }
        if self.words(&["WAITFOR", "DELAY"]) {
            return Ok(Statement::Wait(self.expression()?));
        }
        if self.word("RAISERROR") {
            return self.notice();
        }
        if self.words(&["CREATE", "SEQUENCE"]) {
            return self.create_sequence();
        }
        if self.words(&["ALTER", "SEQUENCE"]) {
            let name = self.path()?.join(".");
            let restart = self.words(&["RESTART", "WITH"]).then(|| self.number()).transpose()?;
            let increment = self.words(&["INCREMENT", "BY"]).then(|| self.number()).transpose()?;
            return Ok(Statement::AlterSequence { name, increment, restart });
        }
        if self.words(&["DROP", "SEQUENCE"]) {
            return Ok(Statement::DropSequence(self.path()?.join(".")));
        }
        Err(self.unexpected())
    }

    fn begin(&mut self, depth: usize) -> Parsed<Statement> {
        if self.transaction_keyword() {
            return Ok(Statement::Begin);
        }
        Ok(Statement::Block(self.until_end(depth)?))
    }

    fn until_end(&mut self, depth: usize) -> Parsed<Vec<Statement>> {
        let mut statements = Vec::new();
        while !self.word("END") {
            if self.at_end() {
                return Err(self.unexpected());
            }
            if !self.skip(";") {
                statements.push(self.nested(depth + 1)?);
            }
        }
        Ok(statements)
    }

    fn condition(&mut self, depth: usize) -> Parsed<Statement> {
        let condition = self.expression()?;
        let then = Box::new(self.nested(depth + 1)?);
        // A semicolon may precede ELSE.
        if self.is_sign(0, ";") && self.is_word(1, "ELSE") {
            self.skip(";");
        }
        let otherwise = if self.word("ELSE") { Some(Box::new(self.nested(depth + 1)?)) } else { None };
        Ok(Statement::If { condition, then, otherwise })
    }

    fn declare(&mut self) -> Parsed<Statement> {
        let mut declared = Vec::new();
        loop {
            let name = self.variable()?;
            self.word("AS");
            let kind = self.kind()?;
            let value = if self.skip("=") { Some(self.expression()?) } else { None };
            declared.push((name, kind, value));
            if !self.skip(",") {
                return Ok(Statement::Declare(declared));
            }
        }
    }

    fn set(&mut self) -> Parsed<Statement> {
        if matches!(self.peek(), Some(Token::Variable(_))) {
            let name = self.variable()?;
            self.need("=")?;
            return Ok(Statement::Set(name, self.expression()?));
        }
        let option = self.name()?.to_ascii_uppercase();
        if !KNOWN_OPTIONS.contains(&option.as_str()) {
            return Err(self.unexpected());
        }
        let mut values = Vec::new();
        loop {
            match self.peek() {
                Some(Token::Word(word)) if !reserved(self.peek()) || word.eq_ignore_ascii_case("ON") => {
                    values.push(word.to_ascii_uppercase());
                    self.next();
                }
                Some(Token::Number(_)) => values.push(self.number()?.to_string()),
                Some(Token::Sign("-")) => values.push(self.number()?.to_string()),
                Some(Token::Sign(",")) => {
                    self.next();
                }
                _ => break,
            }
        }
        if values.is_empty() { Err(self.unexpected()) } else { Ok(Statement::Option(option, values)) }
    }

    fn call(&mut self) -> Parsed<Statement> {
        let result = if matches!(self.peek(), Some(Token::Variable(_))) {
            let name = self.variable()?;
            self.need("=")?;
            Some(name)
        } else {
            None
        };
        let procedure = self.path()?.join(".");
        let none = self.at_end() || self.is_sign(0, ";") || reserved(self.peek());
        let arguments = if none { Vec::new() } else { self.arguments()? };
        Ok(Statement::Call { result, procedure, arguments })
    }

    fn arguments(&mut self) -> Parsed<Vec<Argument>> {
        let mut arguments = Vec::new();
        loop {
            let named = matches!(self.peek(), Some(Token::Variable(_))) && self.is_sign(1, "=");
            let name = if named { self.variable()? } else { String::new() };
            if named {
                self.need("=")?;
            }
            // A bare word is a string here.
            let value = match self.expression()? {
                Expression::Column(None, word) => Expression::Value(Value::Text(word)),
                other => other,
            };
            let out = self.word("OUTPUT") || self.word("OUT");
            arguments.push(Argument { name, value, out });
            if !self.skip(",") {
                return Ok(arguments);
            }
        }
    }

    fn transaction_keyword(&mut self) -> bool {
        self.word("TRAN") || self.word("TRANSACTION")
    }

    fn create_sequence(&mut self) -> Parsed<Statement> {
        let name = self.path()?.join(".");
        let (mut kind, mut start, mut increment) = (Type::BigInt, None, 1);
        let (mut lowest, mut highest, mut cycles) = (None, i64::MAX, false);
        loop {
            if self.word("AS") {
                kind = self.kind()?;
            } else if self.words(&["START", "WITH"]) {
                start = Some(self.number()?);
            } else if self.words(&["INCREMENT", "BY"]) {
                increment = self.number()?;
            } else if self.word("MINVALUE") {
                lowest = Some(self.number()?);
            } else if self.word("MAXVALUE") {
                highest = self.number()?;
            } else if self.word("CYCLE") {
                cycles = true;
            } else if !self.words(&["NO", "CYCLE"]) {
                break;
            }
        }
        // As documented, START WITH defaults to MINVALUE, which defaults to the type's minimum.
        let lowest = lowest.unwrap_or(match kind {
            Type::Int => i32::MIN.into(),
            _ => i64::MIN,
        });
        let start = start.unwrap_or(lowest);
        Ok(Statement::CreateSequence(NewSequence { name, kind, start, increment, lowest, highest, cycles }))
    }
}

/// The accepted `SET` options. Those that don't affect locks are ignored.
const KNOWN_OPTIONS: [&str; 18] = [
    "NOCOUNT",
    "XACT_ABORT",
    "LOCK_TIMEOUT",
    "IMPLICIT_TRANSACTIONS",
    "TRANSACTION",
    "TEXTSIZE",
    "QUOTED_IDENTIFIER",
    "ANSI_NULLS",
    "ANSI_PADDING",
    "ANSI_WARNINGS",
    "ANSI_NULL_DFLT_ON",
    "ARITHABORT",
    "CONCAT_NULL_YIELDS_NULL",
    "CURSOR_CLOSE_ON_COMMIT",
    "NUMERIC_ROUNDABORT",
    "LANGUAGE",
    "DATEFIRST",
    "DATEFORMAT",
];
