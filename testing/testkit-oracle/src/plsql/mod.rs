//! Parses the subset of SQL and PL/SQL that the stand-in executes.

mod dml;
mod sql;

use crate::catalog::Sequence;
use crate::database::OraError;
use crate::tables::Layout;
pub(crate) use dml::Dml;
pub(crate) use sql::{Condition, Query};

#[derive(Debug)]
pub(crate) enum Sql {
    /// The statements, and those between `EXCEPTION WHEN OTHERS THEN` and `RAISE`.
    Block(Vec<Statement>, Vec<Statement>),
    Select(Query),
    Dml(Dml),
    CreateTable(String, Layout),
    CreateSequence(String, Sequence),
    /// `ALTER SEQUENCE … INCREMENT BY`.
    SetIncrement(String, i64),
    AlterSession,
    /// `ALTER SESSION DISABLE PARALLEL DML`.
    DisableParallelDml,
    /// `ALTER SYSTEM KILL SESSION`, with the text that identifies the session.
    KillSession(String),
}

#[derive(Debug)]
pub(crate) enum Statement {
    Assign(Assignable, Expression),
    Call(Call),
    /// `EXECUTE IMMEDIATE`, with its optional `INTO` target.
    Immediate(String, Option<Assignable>),
    /// `OPEN :cursor FOR`, with its query and the values of its `USING` clause.
    Open(String, Vec<Expression>),
    /// `IF … THEN … END IF`.
    If(Vec<Condition>, Vec<Statement>),
    Dml(Dml),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Assignable {
    /// A bind variable, numbered in order of first appearance.
    Bind(usize),
    Variable(String),
}

#[derive(Debug)]
pub(crate) enum Expression {
    Assignable(Assignable),
    Text(String),
    Number(i64),
    Null,
    /// A call, or a column.
    Call(Call),
    /// `CASE WHEN … THEN … ELSE … END`.
    Case(Vec<Condition>, Box<[Expression; 2]>),
}

#[derive(Debug)]
pub(crate) struct Call {
    /// The routine's name in upper case, without "SYS.".
    pub(crate) routine: String,
    /// The arguments. A named one (`name => value`) comes with its parameter's name.
    pub(crate) arguments: Vec<(Option<String>, Expression)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    /// A keyword or identifier, in upper case unless it was quoted.
    Word(String),
    Text(String),
    Number(i64),
    Bind(String),
    Symbol(&'static str),
}

const SYMBOLS: [&str; 14] = [":=", "=>", "||", "<=", ">=", "(", ")", ",", ";", ".", "=", "<", ">", "%"];

/// Parses an anonymous block or an SQL statement.
pub(crate) fn parse(sql: &str) -> Result<Sql, OraError> {
    let mut parser = Parser { tokens: tokens(sql)?, position: 0, binds: Vec::new(), variables: Vec::new() };
    let sql = if parser.eat_word("SELECT") {
        Sql::Select(parser.select()?)
    } else if let Some(dml) = parser.dml()? {
        Sql::Dml(dml)
    } else if parser.eat_word("CREATE") {
        parser.create()?
    } else if parser.eat_word("ALTER") {
        parser.alter()?
    } else {
        parser.block()?
    };
    parser.expect_end()?;
    Ok(sql)
}

fn tokens(sql: &str) -> Result<Vec<Token>, OraError> {
    let mut tokens = Vec::new();
    let mut rest = sql.trim_start();
    while let Some(first) = rest.chars().next() {
        let is_word = |char: char| char.is_ascii_alphanumeric() || matches!(char, '_' | '$' | '#');
        let word_length = |text: &str| text.find(|char| !is_word(char)).unwrap_or(text.len());
        let length = if first == '\'' {
            let (text, length) = quoted(rest, '\'')?;
            tokens.push(Token::Text(text));
            length
        } else if first == '"' {
            let (name, length) = quoted(rest, '"')?;
            tokens.push(Token::Word(name));
            length
        } else if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)) {
            tokens.push(Token::Symbol(symbol));
            symbol.len()
        } else if let Some(name) = rest.strip_prefix(':') {
            let length = word_length(name);
            tokens.push(Token::Bind(name[..length].to_uppercase()));
            length + 1
        } else if let Some(digits) = rest.strip_prefix("0.") {
            // Values have no fractions, so a fraction stays a text, which its user converts.
            let length = word_length(digits) + 2;
            tokens.push(Token::Text(rest[..length].into()));
            length
        } else {
            let length = word_length(rest);
            let text = &rest[..length];
            tokens.push(match text.parse() {
                Ok(number) => Token::Number(number),
                Err(_) if length == 0 || first.is_ascii_digit() => return Err(unexpected(first)),
                Err(_) => Token::Word(text.to_uppercase()),
            });
            length
        };
        rest = rest[length..].trim_start();
    }
    Ok(tokens)
}

/// Parses the quoted text at the start of `rest`. Returns the text and the number of bytes consumed. A doubled quote
/// stands for one quote character.
fn quoted(rest: &str, quote: char) -> Result<(String, usize), OraError> {
    let mut text = String::new();
    let mut chars = rest.char_indices().skip(1).peekable();
    while let Some((position, char)) = chars.next() {
        if char != quote {
            text.push(char);
        } else if chars.next_if(|(_, next)| *next == quote).is_some() {
            text.push(quote);
        } else {
            return Ok((text, position + 1));
        }
    }
    Err(unexpected("end of file"))
}

fn unexpected(found: impl std::fmt::Display) -> OraError {
    OraError::not_compiled(format_args!("PLS-00103: Encountered the symbol \"{found}\""))
}

struct Parser {
    tokens: Vec<Token>,
    position: usize,
    binds: Vec<String>,
    variables: Vec<String>,
}

impl Parser {
    fn next(&mut self) -> Option<Token> {
        let token = self.tokens.get(self.position).cloned();
        self.position += 1;
        token
    }

    fn eat(&mut self, token: &Token) -> bool {
        let found = self.tokens.get(self.position) == Some(token);
        self.position += usize::from(found);
        found
    }

    fn eat_word(&mut self, word: &str) -> bool {
        self.eat(&Token::Word(word.into()))
    }

    /// Skips two keywords that belong together, if the first comes next.
    fn eat_pair(&mut self, first: &str, second: &str) -> Result<bool, OraError> {
        if self.eat_word(first) { self.expect_keyword(second).map(|()| true) } else { Ok(false) }
    }

    fn eat_symbol(&mut self, symbol: &'static str) -> bool {
        self.eat(&Token::Symbol(symbol))
    }

    fn expect_symbol(&mut self, symbol: &'static str) -> Result<(), OraError> {
        if self.eat_symbol(symbol) { Ok(()) } else { Err(self.unexpected()) }
    }

    fn expect_keyword(&mut self, word: &str) -> Result<(), OraError> {
        if self.eat_word(word) { Ok(()) } else { Err(self.unexpected()) }
    }

    fn expect_keywords(&mut self, words: &str) -> Result<(), OraError> {
        words.split(' ').try_for_each(|word| self.expect_keyword(word))
    }

    fn word(&mut self) -> Result<String, OraError> {
        match self.next() {
            Some(Token::Word(word)) => Ok(word),
            _ => Err(self.unexpected_previous_token()),
        }
    }

    /// Parses a dotted name, and removes its "SYS.".
    fn name(&mut self) -> Result<String, OraError> {
        let mut name = self.word()?;
        while self.eat_symbol(".") {
            name = format!("{name}.{}", self.word()?);
        }
        Ok(name.strip_prefix("SYS.").unwrap_or(&name).to_owned())
    }

    fn text(&mut self) -> Result<String, OraError> {
        match self.next() {
            Some(Token::Text(text)) => Ok(text),
            _ => Err(self.unexpected_previous_token()),
        }
    }

    fn expect_end(&self) -> Result<(), OraError> {
        if self.position == self.tokens.len() { Ok(()) } else { Err(self.unexpected()) }
    }

    fn unexpected(&self) -> OraError {
        unexpected(self.tokens.get(self.position).map_or("end of file".into(), |token| format!("{token:?}")))
    }

    fn unexpected_previous_token(&mut self) -> OraError {
        self.position -= 1;
        self.unexpected()
    }

    fn block(&mut self) -> Result<Sql, OraError> {
        if self.eat_word("DECLARE") {
            while !self.eat_word("BEGIN") {
                let name = self.word()?;
                self.variables.push(name);
                // Skip the type, because variables are untyped here.
                while !self.eat_symbol(";") {
                    self.next().ok_or_else(|| unexpected("end of file"))?;
                }
            }
        } else {
            self.expect_keyword("BEGIN")?;
        }
        let statements = self.statements()?;
        let mut handler = Vec::new();
        if self.eat_pair("EXCEPTION", "WHEN")? {
            self.expect_keywords("OTHERS THEN")?;
            handler = self.statements()?;
            self.expect_keyword("RAISE")?;
            self.expect_symbol(";")?;
        }
        self.expect_keyword("END")?;
        self.expect_symbol(";")?;
        Ok(Sql::Block(statements, handler))
    }

    /// Parses statements up to `END`, `EXCEPTION` or `RAISE`.
    fn statements(&mut self) -> Result<Vec<Statement>, OraError> {
        let mut statements = Vec::new();
        let ends = ["END", "EXCEPTION", "RAISE"].map(|word| Token::Word(word.into()));
        while !self.tokens.get(self.position).is_some_and(|token| ends.contains(token)) {
            statements.push(self.statement()?);
            self.expect_symbol(";")?;
        }
        Ok(statements)
    }

    fn statement(&mut self) -> Result<Statement, OraError> {
        if let Some(dml) = self.dml()? {
            return Ok(Statement::Dml(dml));
        }
        if self.eat_word("FOR") {
            return self.locking_loop().map(Statement::Dml);
        }
        if self.eat_word("IF") {
            let conditions = self.conditions()?;
            self.expect_keyword("THEN")?;
            let statements = self.statements()?;
            return self.expect_keywords("END IF").map(|()| Statement::If(conditions, statements));
        }
        if self.eat_word("OPEN") {
            let Expression::Assignable(Assignable::Bind(0)) = self.expression()? else {
                return Err(self.unexpected_previous_token());
            };
            self.expect_keyword("FOR")?;
            let query = self.text()?;
            let using = if self.eat_word("USING") { self.list(Self::expression)? } else { Vec::new() };
            return Ok(Statement::Open(query, using));
        }
        if self.eat_word("EXECUTE") {
            self.expect_keyword("IMMEDIATE")?;
            let text = self.text()?;
            let into = if self.eat_word("INTO") { Some(self.expression()?) } else { None };
            return match into {
                None => Ok(Statement::Immediate(text, None)),
                Some(Expression::Assignable(target)) => Ok(Statement::Immediate(text, Some(target))),
                Some(_) => Err(self.unexpected_previous_token()),
            };
        }
        match self.expression()? {
            Expression::Call(call) => Ok(Statement::Call(call)),
            Expression::Assignable(target) => {
                self.expect_symbol(":=")?;
                Ok(Statement::Assign(target, self.expression()?))
            }
            _ => Err(self.unexpected_previous_token()),
        }
    }

    /// Parses items that are separated by commas.
    fn list<T>(&mut self, item: fn(&mut Self) -> Result<T, OraError>) -> Result<Vec<T>, OraError> {
        let mut items = vec![item(self)?];
        while self.eat_symbol(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Parses what follows `CASE`.
    fn case(&mut self) -> Result<Expression, OraError> {
        self.expect_keyword("WHEN")?;
        let conditions = self.conditions()?;
        self.expect_keyword("THEN")?;
        let then = self.expression()?;
        self.expect_keyword("ELSE")?;
        let otherwise = self.expression()?;
        self.expect_keyword("END").map(|()| Expression::Case(conditions, Box::new([then, otherwise])))
    }

    fn expression(&mut self) -> Result<Expression, OraError> {
        let left = self.operand()?;
        if !self.eat_symbol("||") {
            return Ok(left);
        }
        let arguments = vec![(None, left), (None, self.expression()?)];
        Ok(Expression::Call(Call { routine: "CONCAT".into(), arguments }))
    }

    fn operand(&mut self) -> Result<Expression, OraError> {
        Ok(match self.next() {
            Some(Token::Text(text)) if text.is_empty() => Expression::Null,
            Some(Token::Text(text)) => Expression::Text(text),
            Some(Token::Number(number)) => Expression::Number(number),
            Some(Token::Bind(name)) => {
                let number = self.binds.iter().position(|bind| *bind == name).unwrap_or_else(|| {
                    self.binds.push(name);
                    self.binds.len() - 1
                });
                Expression::Assignable(Assignable::Bind(number))
            }
            Some(Token::Word(word)) => match word.as_str() {
                "NULL" => Expression::Null,
                "CASE" => self.case()?,
                "SQL" if self.eat_symbol("%") => {
                    Expression::Call(Call { routine: format!("SQL%{}", self.word()?), arguments: Vec::new() })
                }
                "TRUE" => Expression::Number(1),
                "FALSE" => Expression::Number(0),
                _ => {
                    self.position -= 1;
                    self.variable_or_call()?
                }
            },
            _ => return Err(self.unexpected_previous_token()),
        })
    }

    fn variable_or_call(&mut self) -> Result<Expression, OraError> {
        let name = self.name()?;
        if self.variables.contains(&name) {
            return Ok(Expression::Assignable(Assignable::Variable(name)));
        }
        let mut arguments = Vec::new();
        if self.eat_symbol("(") {
            while !self.eat_symbol(")") {
                let is_named = self.tokens.get(self.position + 1) == Some(&Token::Symbol("=>"));
                let parameter = if is_named { Some(self.word()?) } else { None };
                if is_named {
                    self.expect_symbol("=>")?;
                }
                arguments.push((parameter, self.expression()?));
                if !self.eat_symbol(",") {
                    self.expect_symbol(")")?;
                    break;
                }
            }
        }
        Ok(Expression::Call(Call { routine: name, arguments }))
    }
}
