//! Parses statements.

use super::ast::{Argument, Expression, NewSequence, Statement};
use super::expression::is_reserved;
use super::lexer::Token;
use super::parser::{Parsed, Parser};
use crate::wire::types::{Type, Value};

/// The nesting limit, which keeps a client from overflowing the stack.
const MAX_DEPTH: usize = 32;

impl Parser {
    pub(super) fn statement(&mut self) -> Parsed<Statement> {
        self.statement_at_depth(0)
    }

    fn statement_at_depth(&mut self, depth: usize) -> Parsed<Statement> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        if self.eat_word("BEGIN") {
            return self.begin(depth);
        }
        if self.eat_word("IF") {
            return self.if_statement(depth);
        }
        if self.eat_word("WHILE") {
            let condition = self.expression()?;
            return Ok(Statement::While { condition, body: Box::new(self.statement_at_depth(depth + 1)?) });
        }
        self.simple_statement()
    }

    /// Parses the rest of `RAISERROR(text, 0, 1) WITH NOWAIT`. Only severity 0 and state 1 are supported.
    fn raiserror(&mut self) -> Parsed<Statement> {
        self.expect_symbol("(")?;
        let text = self.expression()?;
        let is_supported = self.eat_symbol(",") && self.number()? == 0 && self.eat_symbol(",") && self.number()? == 1;
        if is_supported && self.eat_symbol(")") && self.eat_words(&["WITH", "NOWAIT"]) {
            Ok(Statement::Notice(text))
        } else {
            Err(self.unexpected())
        }
    }

    fn simple_statement(&mut self) -> Parsed<Statement> {
        if self.is_word(0, "SELECT") {
            return Ok(Statement::Select(Box::new(self.select(0)?)));
        }
        if self.eat_word("DECLARE") {
            return self.declare();
        }
        if self.eat_word("SET") {
            return self.set();
        }
        if self.eat_word("EXEC") || self.eat_word("EXECUTE") {
            return self.call();
        }
        if self.eat_word("COMMIT") {
            self.eat_transaction_keyword();
            return Ok(Statement::Commit);
        }
        if self.eat_word("ROLLBACK") {
            self.eat_transaction_keyword();
            return Ok(Statement::Rollback);
        }
        if self.eat_word("KILL") {
            return Ok(Statement::Kill(self.number()?));
        }
        if self.eat_words(&["WAITFOR", "DELAY"]) {
            return Ok(Statement::Wait(self.expression()?));
        }
        if self.eat_word("RAISERROR") {
            return self.raiserror();
        }
        if self.eat_words(&["CREATE", "TABLE"]) {
            return self.create_table();
        }
        if self.eat_words(&["INSERT", "INTO"]) {
            return self.insert();
        }
        if self.eat_word("UPDATE") {
            return self.update();
        }
        if self.eat_words(&["DELETE", "FROM"]) {
            return self.delete();
        }
        if self.eat_words(&["CREATE", "SEQUENCE"]) {
            return self.create_sequence();
        }
        if self.eat_words(&["ALTER", "SEQUENCE"]) {
            let name = self.path()?.join(".");
            let restart = self.eat_words(&["RESTART", "WITH"]).then(|| self.number()).transpose()?;
            let increment = self.eat_words(&["INCREMENT", "BY"]).then(|| self.number()).transpose()?;
            return Ok(Statement::AlterSequence { name, increment, restart });
        }
        if self.eat_words(&["DROP", "SEQUENCE"]) {
            return Ok(Statement::DropSequence(self.path()?.join(".")));
        }
        Err(self.unexpected())
    }

    fn begin(&mut self, depth: usize) -> Parsed<Statement> {
        if self.eat_transaction_keyword() {
            return Ok(Statement::Begin);
        }
        Ok(Statement::Block(self.statements_until_end(depth)?))
    }

    fn statements_until_end(&mut self, depth: usize) -> Parsed<Vec<Statement>> {
        let mut statements = Vec::new();
        while !self.eat_word("END") {
            if self.at_end() {
                return Err(self.unexpected());
            }
            if !self.eat_symbol(";") {
                statements.push(self.statement_at_depth(depth + 1)?);
            }
        }
        Ok(statements)
    }

    fn if_statement(&mut self, depth: usize) -> Parsed<Statement> {
        let condition = self.expression()?;
        let then = Box::new(self.statement_at_depth(depth + 1)?);
        // A semicolon may precede ELSE.
        if self.is_symbol(0, ";") && self.is_word(1, "ELSE") {
            self.eat_symbol(";");
        }
        let otherwise = if self.eat_word("ELSE") { Some(Box::new(self.statement_at_depth(depth + 1)?)) } else { None };
        Ok(Statement::If { condition, then, otherwise })
    }

    fn declare(&mut self) -> Parsed<Statement> {
        let mut declared = Vec::new();
        loop {
            let name = self.variable()?;
            self.eat_word("AS");
            let kind = self.data_type()?;
            let value = if self.eat_symbol("=") { Some(self.expression()?) } else { None };
            declared.push((name, kind, value));
            if !self.eat_symbol(",") {
                return Ok(Statement::Declare(declared));
            }
        }
    }

    fn set(&mut self) -> Parsed<Statement> {
        if matches!(self.peek(), Some(Token::Variable(_))) {
            let name = self.variable()?;
            self.expect_symbol("=")?;
            return Ok(Statement::Set(name, self.expression()?));
        }
        let option = self.name()?.to_ascii_uppercase();
        if !KNOWN_OPTIONS.contains(&option.as_str()) {
            return Err(self.unexpected());
        }
        let mut values = Vec::new();
        loop {
            match self.peek() {
                Some(Token::Word(word)) if !is_reserved(self.peek()) || word.eq_ignore_ascii_case("ON") => {
                    values.push(word.to_ascii_uppercase());
                    self.next();
                }
                Some(Token::Number(_)) => values.push(self.number()?.to_string()),
                Some(Token::Symbol("-")) => values.push(self.number()?.to_string()),
                Some(Token::Symbol(",")) => {
                    self.next();
                }
                _ => break,
            }
        }
        if values.is_empty() { Err(self.unexpected()) } else { Ok(Statement::Option(option, values)) }
    }

    /// Parses the rest of `EXEC [@result =] procedure [arguments]`.
    fn call(&mut self) -> Parsed<Statement> {
        let result = if matches!(self.peek(), Some(Token::Variable(_))) {
            let name = self.variable()?;
            self.expect_symbol("=")?;
            Some(name)
        } else {
            None
        };
        let procedure = self.path()?.join(".");
        let has_no_arguments = self.at_end() || self.is_symbol(0, ";") || is_reserved(self.peek());
        let arguments = if has_no_arguments { Vec::new() } else { self.arguments()? };
        Ok(Statement::Call { result, procedure, arguments })
    }

    fn arguments(&mut self) -> Parsed<Vec<Argument>> {
        let mut arguments = Vec::new();
        loop {
            let is_named = matches!(self.peek(), Some(Token::Variable(_))) && self.is_symbol(1, "=");
            let name = if is_named { self.variable()? } else { String::new() };
            if is_named {
                self.expect_symbol("=")?;
            }
            // `EXEC` treats an unquoted word as a string.
            let value = match self.expression()? {
                Expression::Column(None, word) => Expression::Value(Value::Text(word)),
                other => other,
            };
            let out = self.eat_word("OUTPUT") || self.eat_word("OUT");
            arguments.push(Argument { name, value, out });
            if !self.eat_symbol(",") {
                return Ok(arguments);
            }
        }
    }

    fn eat_transaction_keyword(&mut self) -> bool {
        self.eat_word("TRAN") || self.eat_word("TRANSACTION")
    }

    fn create_sequence(&mut self) -> Parsed<Statement> {
        let name = self.path()?.join(".");
        let (mut kind, mut start, mut increment) = (Type::BigInt, None, 1);
        let (mut min_value, mut max_value, mut cycles) = (None, i64::MAX, false);
        loop {
            if self.eat_word("AS") {
                kind = self.data_type()?;
            } else if self.eat_words(&["START", "WITH"]) {
                start = Some(self.number()?);
            } else if self.eat_words(&["INCREMENT", "BY"]) {
                increment = self.number()?;
            } else if self.eat_word("MINVALUE") {
                min_value = Some(self.number()?);
            } else if self.eat_word("MAXVALUE") {
                max_value = self.number()?;
            } else if self.eat_word("CYCLE") {
                cycles = true;
            } else if !self.eat_words(&["NO", "CYCLE"]) {
                break;
            }
        }
        // As documented, START WITH defaults to MINVALUE, which defaults to the type's minimum.
        let min_value = min_value.unwrap_or(match kind {
            Type::Int => i32::MIN.into(),
            _ => i64::MIN,
        });
        let start = start.unwrap_or(min_value);
        Ok(Statement::CreateSequence(NewSequence { name, kind, start, increment, min_value, max_value, cycles }))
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
