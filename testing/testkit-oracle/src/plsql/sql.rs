//! Parses queries and DDL statements.

use std::cmp::Ordering;

use super::{Expression, Parser, Sql, Token};
use crate::catalog::Sequence;
use crate::database::OraError;

/// The default `MAXVALUE` of a sequence.
const NO_MAXIMUM: i128 = 10_i128.pow(28) - 1;

#[derive(Debug, Default)]
pub(crate) struct Query {
    /// The name and expression of each column.
    pub(crate) columns: Vec<(String, Expression)>,
    /// Whether a column uses `MAX`, so that the query returns exactly one row.
    pub(crate) is_aggregate: bool,
    /// The name and alias of each view.
    pub(crate) views: Vec<(String, String)>,
    /// The conditions of the `WHERE` clause and of all joins.
    pub(crate) conditions: Vec<Condition>,
    /// `ORDER BY`, ascending.
    pub(crate) order: Option<Expression>,
    /// `FETCH FIRST … ROWS ONLY`.
    pub(crate) limit: Option<usize>,
}

#[derive(Debug)]
pub(crate) enum Condition {
    /// `IN`, or `=` if there is one choice.
    In(Expression, Vec<Expression>),
    /// `LIKE 'prefix%'`.
    StartsWith(Expression, String),
    /// `<`, `<=`, `>` or `>=`, as the results of a comparison that meet it.
    Compare(Expression, &'static [Ordering], Expression),
    /// Alternatives that are joined by `OR`. Each consists of conditions that are joined by `AND`.
    Any(Vec<Vec<Condition>>),
    NotExists(Query),
}

impl Parser {
    /// Parses what follows `SELECT`.
    pub(super) fn select(&mut self) -> Result<Query, OraError> {
        let mut query = Query::default();
        while query.columns.is_empty() || self.eat_symbol(",") {
            let expression = self.expression()?;
            let name = if self.eat_word("AS") { self.word()? } else { format!("COLUMN{}", query.columns.len() + 1) };
            query.columns.push((name, expression));
        }
        query.is_aggregate = self.tokens[..self.position].contains(&Token::Word("MAX".into()));
        self.expect_keyword("FROM")?;
        query.views.push(self.view()?);
        while self.eat_word("JOIN") {
            query.views.push(self.view()?);
            self.expect_keyword("ON")?;
            query.conditions.extend(self.conditions()?);
        }
        query.conditions.extend(self.where_clause()?);
        if self.eat_pair("ORDER", "BY")? {
            query.order = Some(self.expression()?);
        }
        if self.eat_pair("FETCH", "FIRST")? {
            query.limit = Some(self.number()? as usize);
            self.expect_keyword("ROWS")?;
            self.expect_keyword("ONLY")?;
        }
        Ok(query)
    }

    pub(super) fn where_clause(&mut self) -> Result<Vec<Condition>, OraError> {
        if self.eat_word("WHERE") { self.conditions() } else { Ok(Vec::new()) }
    }

    fn view(&mut self) -> Result<(String, String), OraError> {
        let name = self.name()?;
        let alias = match self.tokens.get(self.position) {
            Some(Token::Word(word)) if !["JOIN", "ON", "WHERE", "ORDER", "FETCH", "FOR"].contains(&word.as_str()) => {
                self.word()?
            }
            _ => name.clone(),
        };
        Ok((name, alias))
    }

    /// Parses a condition, and returns the parts that must all be met.
    pub(super) fn conditions(&mut self) -> Result<Vec<Condition>, OraError> {
        let mut alternatives = vec![self.conjunction()?];
        while self.eat_word("OR") {
            alternatives.push(self.conjunction()?);
        }
        Ok(if alternatives.len() == 1 { alternatives.remove(0) } else { vec![Condition::Any(alternatives)] })
    }

    fn conjunction(&mut self) -> Result<Vec<Condition>, OraError> {
        let mut conditions = vec![self.condition()?];
        while self.eat_word("AND") {
            conditions.push(self.condition()?);
        }
        Ok(conditions)
    }

    fn condition(&mut self) -> Result<Condition, OraError> {
        use Ordering::{Equal, Greater, Less};
        const COMPARISONS: [(&str, &[Ordering]); 4] =
            [("<", &[Less]), ("<=", &[Less, Equal]), (">", &[Greater]), (">=", &[Greater, Equal])];
        if self.eat_pair("NOT", "EXISTS")? {
            self.expect_symbol("(")?;
            self.expect_keyword("SELECT")?;
            let query = self.select()?;
            return self.expect_symbol(")").map(|()| Condition::NotExists(query));
        }
        if self.eat_symbol("(") {
            let conditions = self.conditions()?;
            return self.expect_symbol(")").map(|()| Condition::Any(vec![conditions]));
        }
        let left = self.expression()?;
        if let Some((_, orderings)) = COMPARISONS.into_iter().find(|(symbol, _)| self.eat_symbol(symbol)) {
            return Ok(Condition::Compare(left, orderings, self.expression()?));
        }
        if self.eat_word("LIKE") {
            let prefix = self.text()?.strip_suffix('%').map(str::to_owned);
            return Ok(Condition::StartsWith(left, prefix.ok_or_else(|| self.unexpected_previous_token())?));
        }
        if self.eat_symbol("=") {
            return Ok(Condition::In(left, vec![self.expression()?]));
        }
        self.expect_keyword("IN")?;
        self.expect_symbol("(")?;
        let choices = self.list(Self::expression)?;
        self.expect_symbol(")")?;
        Ok(Condition::In(left, choices))
    }

    /// Parses what follows `CREATE`.
    pub(super) fn create(&mut self) -> Result<Sql, OraError> {
        if self.eat_word("TABLE") {
            return self.create_table();
        }
        self.expect_keyword("SEQUENCE")?;
        let name = self.name()?;
        let mut sequence = Sequence { last: 0, increment: 1, maximum: NO_MAXIMUM, cycles: false, is_ordered: false };
        let mut first = 1;
        while self.position < self.tokens.len() {
            match self.word()?.as_str() {
                "START" => first = self.number_after("WITH")?,
                "INCREMENT" => sequence.increment = self.number_after("BY")?,
                "CACHE" => _ = self.number()?,
                "ORDER" => sequence.is_ordered = true,
                "NOCYCLE" => {}
                _ => return Err(self.unexpected_previous_token()),
            }
        }
        sequence.last = first - sequence.increment;
        Ok(Sql::CreateSequence(name, sequence))
    }

    /// Parses what follows `ALTER`.
    pub(super) fn alter(&mut self) -> Result<Sql, OraError> {
        if self.eat_word("SEQUENCE") {
            let name = self.name()?;
            self.expect_keyword("INCREMENT")?;
            return Ok(Sql::SetIncrement(name, self.number_after("BY")?));
        }
        if self.eat_word("SYSTEM") {
            self.expect_keyword("KILL")?;
            self.expect_keyword("SESSION")?;
            let session = self.text()?;
            self.eat_word("IMMEDIATE");
            return Ok(Sql::KillSession(session));
        }
        self.expect_keyword("SESSION")?;
        if self.eat_word("DISABLE") {
            self.expect_keyword("PARALLEL")?;
            self.expect_keyword("DML")?;
            return Ok(Sql::DisableParallelDml);
        }
        self.expect_keyword("SET")?;
        while self.position < self.tokens.len() {
            self.word()?;
            self.expect_symbol("=")?;
            self.expression()?;
        }
        Ok(Sql::AlterSession)
    }

    fn number_after(&mut self, keyword: &str) -> Result<i64, OraError> {
        self.expect_keyword(keyword)?;
        self.number()
    }

    pub(super) fn number(&mut self) -> Result<i64, OraError> {
        match self.next() {
            Some(Token::Number(number)) => Ok(number),
            _ => Err(self.unexpected_previous_token()),
        }
    }
}
