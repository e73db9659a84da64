//! Parses expressions by recursive descent, with one function per precedence level.

use super::ast::{Expression, Operator};
use super::lexer::Token;
use super::parser::{Parsed, Parser};
use crate::wire::types::Value;

/// The nesting limit, which keeps a client from overflowing the stack.
const MAX_DEPTH: usize = 64;

impl Parser {
    pub(super) fn expression(&mut self) -> Parsed<Expression> {
        self.or(0)
    }

    pub(super) fn or(&mut self, depth: usize) -> Parsed<Expression> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        let mut left = self.and(depth)?;
        while self.eat_word("OR") {
            left = operation(Operator::Or, left, self.and(depth)?);
        }
        Ok(left)
    }

    fn and(&mut self, depth: usize) -> Parsed<Expression> {
        let mut left = self.not(depth)?;
        while self.eat_word("AND") {
            left = operation(Operator::And, left, self.not(depth)?);
        }
        Ok(left)
    }

    fn not(&mut self, depth: usize) -> Parsed<Expression> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        if self.eat_word("NOT") {
            return Ok(Expression::Not(Box::new(self.not(depth + 1)?)));
        }
        self.comparison(depth)
    }

    fn comparison(&mut self, depth: usize) -> Parsed<Expression> {
        let left = self.sum(depth)?;
        let operators = [
            ("=", Operator::Equal),
            ("<>", Operator::Unequal),
            ("!=", Operator::Unequal),
            ("<=", Operator::AtMost),
            (">=", Operator::AtLeast),
            ("<", Operator::Less),
            (">", Operator::Greater),
        ];
        for (symbol, operator) in operators {
            if self.eat_symbol(symbol) {
                return Ok(operation(operator, left, self.sum(depth)?));
            }
        }
        Ok(left)
    }

    fn sum(&mut self, depth: usize) -> Parsed<Expression> {
        let mut left = self.product(depth)?;
        loop {
            let operator = match () {
                () if self.eat_symbol("+") => Operator::Add,
                () if self.eat_symbol("-") => Operator::Subtract,
                () => return Ok(left),
            };
            left = operation(operator, left, self.product(depth)?);
        }
    }

    fn product(&mut self, depth: usize) -> Parsed<Expression> {
        let mut left = self.unary(depth)?;
        loop {
            let operator = match () {
                () if self.eat_symbol("*") => Operator::Multiply,
                () if self.eat_symbol("/") => Operator::Divide,
                () if self.eat_symbol("%") => Operator::Modulo,
                () => return Ok(left),
            };
            left = operation(operator, left, self.unary(depth)?);
        }
    }

    fn unary(&mut self, depth: usize) -> Parsed<Expression> {
        if depth > MAX_DEPTH {
            return Err(self.unexpected());
        }
        if self.eat_symbol("-") {
            return Ok(Expression::Negative(Box::new(self.unary(depth + 1)?)));
        }
        self.primary(depth + 1)
    }

    fn primary(&mut self, depth: usize) -> Parsed<Expression> {
        if self.eat_symbol("(") {
            let inner = self.or(depth)?;
            self.expect_symbol(")")?;
            return Ok(inner);
        }
        match self.peek() {
            Some(Token::Text(text)) => {
                let value = Value::Text(text.clone());
                self.next();
                Ok(Expression::Value(value))
            }
            Some(&Token::Number(number)) => {
                self.next();
                Ok(Expression::Value(Value::Int(number)))
            }
            Some(Token::Binary(bytes)) => {
                let value = Value::Binary(bytes.clone());
                self.next();
                Ok(Expression::Value(value))
            }
            Some(Token::Variable(_)) => {
                let name = self.variable()?;
                Ok(match name.strip_prefix("@@") {
                    Some(global) => Expression::Global(global.to_owned()),
                    None => Expression::Variable(name),
                })
            }
            Some(Token::Word(_)) => self.word_expression(depth),
            Some(Token::Name(_)) => self.column_or_call(depth),
            _ => Err(self.unexpected()),
        }
    }

    /// Parses an expression that starts with an unquoted word: a keyword, a column or a function call.
    fn word_expression(&mut self, depth: usize) -> Parsed<Expression> {
        if self.eat_word("NULL") {
            return Ok(Expression::Value(Value::Null));
        }
        if self.eat_word("CASE") {
            return self.case(depth);
        }
        if self.eat_words(&["NEXT", "VALUE", "FOR"]) {
            return Ok(Expression::NextValue(self.path()?.join(".")));
        }
        if self.is_symbol(1, "(") {
            if self.eat_word("EXISTS") {
                self.expect_symbol("(")?;
                let select = self.select(depth)?;
                self.expect_symbol(")")?;
                return Ok(Expression::Exists(Box::new(select)));
            }
            if self.eat_word("CAST") || self.eat_word("TRY_CAST") {
                self.expect_symbol("(")?;
                let value = self.or(depth)?;
                self.expect_word("AS")?;
                let kind = self.data_type()?;
                self.expect_symbol(")")?;
                return Ok(Expression::Cast(Box::new(value), kind));
            }
        }
        if is_reserved(self.peek()) {
            return Err(self.unexpected());
        }
        self.column_or_call(depth)
    }

    fn column_or_call(&mut self, depth: usize) -> Parsed<Expression> {
        let mut path = self.path()?;
        if self.eat_symbol("(") {
            return Ok(Expression::Call(path.join("."), self.list(depth)?));
        }
        let column = path.pop().unwrap_or_default();
        let table = path.pop();
        Ok(Expression::Column(table, column))
    }

    /// Parses a list after its opening parenthesis.
    fn list(&mut self, depth: usize) -> Parsed<Vec<Expression>> {
        let mut list = Vec::new();
        if self.eat_symbol(")") {
            return Ok(list);
        }
        loop {
            list.push(self.or(depth)?);
            if !self.eat_symbol(",") {
                self.expect_symbol(")")?;
                return Ok(list);
            }
        }
    }

    fn case(&mut self, depth: usize) -> Parsed<Expression> {
        let mut when = Vec::new();
        while self.eat_word("WHEN") {
            let condition = self.or(depth)?;
            self.expect_word("THEN")?;
            when.push((condition, self.or(depth)?));
        }
        let otherwise = if self.eat_word("ELSE") { Some(Box::new(self.or(depth)?)) } else { None };
        self.expect_word("END")?;
        Ok(Expression::Case { when, otherwise })
    }
}

fn operation(operator: Operator, left: Expression, right: Expression) -> Expression {
    Expression::Operation(operator, Box::new(left), Box::new(right))
}

/// Returns whether the token is a reserved word, which can't be a column name.
pub(super) fn is_reserved(token: Option<&Token>) -> bool {
    const WORDS: [&str; 37] = [
        "SELECT", "FROM", "WHERE", "ORDER", "GROUP", "IF", "ELSE", "BEGIN", "END", "WHILE", "EXEC", "EXECUTE", "SET",
        "DECLARE", "RETURN", "KILL", "COMMIT", "ROLLBACK", "PRINT", "WAITFOR", "CREATE", "ALTER", "DROP", "USE",
        "INSERT", "UPDATE", "DELETE", "INTO", "ON", "JOIN", "INNER", "LEFT", "THEN", "WHEN", "AND", "OR", "UNION",
    ];
    matches!(token, Some(Token::Word(word)) if WORDS.iter().any(|known| word.eq_ignore_ascii_case(known)))
}
