//! A cursor over the tokens of a batch.

use super::ast::Statement;
use super::lexer::{Token, tokens};
use crate::wire::tokens::SqlError;
use crate::wire::types::Type;

/// The state of the parser.
#[derive(Debug)]
pub(super) struct Parser {
    tokens: Vec<Token>,
    position: usize,
}

pub(super) type Parsed<T> = Result<T, SqlError>;

/// Parses a batch into statements.
///
/// # Errors
///
/// Returns error 102 (incorrect syntax), naming the offending token.
pub(crate) fn parse(text: &str) -> Result<Vec<Statement>, SqlError> {
    let mut parser = Parser::new(text)?;
    let mut statements = Vec::new();
    while !parser.at_end() {
        if !parser.eat_symbol(";") {
            statements.push(parser.statement()?);
        }
    }
    Ok(statements)
}

/// Parses the parameters that `sp_executesql` declares: the name and type of each, and whether it is an OUT
/// parameter.
pub(crate) fn declarations(text: &str) -> Result<Vec<(String, Type, bool)>, SqlError> {
    let mut parser = Parser::new(text)?;
    let mut declared = Vec::new();
    while !parser.at_end() {
        let name = parser.variable()?;
        parser.eat_word("AS");
        let kind = parser.data_type()?;
        let is_output = parser.eat_word("OUTPUT") || parser.eat_word("OUT");
        declared.push((name, kind, is_output));
        if !parser.eat_symbol(",") {
            break;
        }
    }
    if parser.at_end() { Ok(declared) } else { Err(parser.unexpected()) }
}

impl Parser {
    fn new(text: &str) -> Parsed<Self> {
        let tokens = tokens(text).map_err(|near| syntax_error(&near))?;
        Ok(Self { tokens, position: 0 })
    }

    pub(super) fn at_end(&self) -> bool {
        self.position >= self.tokens.len()
    }

    pub(super) fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.position)
    }

    pub(super) fn peek_at(&self, ahead: usize) -> Option<&Token> {
        self.tokens.get(self.position + ahead)
    }

    pub(super) fn next(&mut self) -> Option<Token> {
        let token = self.tokens.get(self.position).cloned();
        self.position += 1;
        token
    }

    pub(super) fn is_word(&self, ahead: usize, word: &str) -> bool {
        matches!(self.peek_at(ahead), Some(Token::Word(found)) if found.eq_ignore_ascii_case(word))
    }

    pub(super) fn is_symbol(&self, ahead: usize, symbol: &str) -> bool {
        matches!(self.peek_at(ahead), Some(Token::Symbol(found)) if *found == symbol)
    }

    /// Consumes the word, if it is next.
    pub(super) fn eat_word(&mut self, word: &str) -> bool {
        let found = self.is_word(0, word);
        self.position += usize::from(found);
        found
    }

    /// Consumes all of the words, if they are next.
    pub(super) fn eat_words(&mut self, words: &[&str]) -> bool {
        let found = words.iter().enumerate().all(|(ahead, word)| self.is_word(ahead, word));
        self.position += if found { words.len() } else { 0 };
        found
    }

    pub(super) fn eat_symbol(&mut self, symbol: &str) -> bool {
        let found = self.is_symbol(0, symbol);
        self.position += usize::from(found);
        found
    }

    pub(super) fn expect_word(&mut self, word: &str) -> Parsed<()> {
        if self.eat_word(word) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub(super) fn expect_symbol(&mut self, symbol: &str) -> Parsed<()> {
        if self.eat_symbol(symbol) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub(super) fn variable(&mut self) -> Parsed<String> {
        match self.peek() {
            Some(Token::Variable(name)) => {
                let name = name.clone();
                self.position += 1;
                Ok(name)
            }
            _ => Err(self.unexpected()),
        }
    }

    /// Parses a word or a quoted name.
    pub(super) fn name(&mut self) -> Parsed<String> {
        match self.peek() {
            Some(Token::Word(name) | Token::Name(name)) => {
                let name = name.clone();
                self.position += 1;
                Ok(name)
            }
            _ => Err(self.unexpected()),
        }
    }

    /// Parses a qualified name. Parts may be empty, as in `master..sp_who`.
    pub(super) fn path(&mut self) -> Parsed<Vec<String>> {
        let mut path = vec![self.name()?];
        while self.eat_symbol(".") {
            path.push(if self.is_symbol(0, ".") { String::new() } else { self.name()? });
        }
        Ok(path)
    }

    pub(super) fn number(&mut self) -> Parsed<i64> {
        let negative = self.eat_symbol("-");
        match self.peek() {
            Some(&Token::Number(number)) => {
                self.position += 1;
                Ok(if negative { -number } else { number })
            }
            _ => Err(self.unexpected()),
        }
    }

    pub(super) fn data_type(&mut self) -> Parsed<Type> {
        let path = self.path()?;
        let name = path.last().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
        let mut length = None;
        let mut sized = false;
        if self.eat_symbol("(") {
            sized = true;
            if !self.eat_word("MAX") {
                length = u16::try_from(self.number()?).ok();
            }
            self.expect_symbol(")")?;
        }
        Ok(match name.as_str() {
            "bit" => Type::Bit,
            "tinyint" => Type::TinyInt,
            "smallint" => Type::SmallInt,
            "int" | "integer" => Type::Int,
            "bigint" | "sql_variant" => Type::BigInt,
            // Without a length, use 30, which is SQL Server's default in `CAST` and `CONVERT`.
            "char" | "varchar" | "nchar" | "nvarchar" => Type::Text(if sized { length } else { Some(30) }),
            "binary" | "varbinary" => Type::Binary,
            "date" | "datetime" | "datetime2" => Type::DateTime,
            _ => return Err(syntax_error(&name)),
        })
    }

    /// Returns a syntax error (102) for the next token.
    pub(super) fn unexpected(&self) -> SqlError {
        match self.peek() {
            None => syntax_error("end of the statement"),
            Some(Token::Word(word) | Token::Name(word) | Token::Variable(word) | Token::Text(word)) => {
                syntax_error(word)
            }
            Some(Token::Symbol(symbol)) => syntax_error(symbol),
            Some(Token::Number(number)) => syntax_error(&number.to_string()),
            Some(Token::Binary(_)) => syntax_error("a binary constant"),
        }
    }
}

fn syntax_error(near: &str) -> SqlError {
    SqlError::new(102, format!("Incorrect syntax near '{near}'.")).class(15)
}
