//! A minimal PL/SQL interpreter for branch-free blocks that call a few packages.

use std::collections::HashMap;

/// A database error: its `ORA-` code and its message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OraError(pub(crate) u32, pub(crate) String);

impl OraError {
    fn syntax(what: impl std::fmt::Display) -> Self {
        Self(6550, format!("ORA-06550: line 1, column 1:\nPLS-00103: {what}"))
    }
}

/// A value in a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Val {
    Number(i64),
    Text(String),
    Boolean(bool),
    Null,
}

impl Val {
    pub(crate) fn number(&self) -> Result<i64, OraError> {
        match self {
            Self::Number(number) => Ok(*number),
            Self::Text(text) => text.parse().map_err(|_| OraError(6502, "ORA-06502: character to number".into())),
            _ => Err(OraError(6502, "ORA-06502: numeric or value error".into())),
        }
    }

    pub(crate) fn text(&self) -> Result<String, OraError> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::Number(number) => Ok(number.to_string()),
            _ => Err(OraError(6502, "ORA-06502: numeric or value error".into())),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Word(String),
    Bind(String),
    Number(i64),
    Text(String),
    Symbol(&'static str),
}

fn tokenize(text: &str) -> Result<Vec<Token>, OraError> {
    let characters: Vec<char> = text.chars().collect();
    let (mut position, mut found) = (0, Vec::new());
    let is_word = |c: char| c.is_alphanumeric() || "_$#".contains(c);
    let word = |from: usize| characters[from..].iter().take_while(|c| is_word(**c)).collect::<String>();
    while position < characters.len() {
        let c = characters[position];
        let next = characters.get(position + 1).copied().unwrap_or(' ');
        if c.is_whitespace() {
            position += 1;
        } else if c == '\'' {
            let mut literal = String::new();
            position += 1;
            loop {
                match (characters.get(position), characters.get(position + 1)) {
                    (Some('\''), Some('\'')) => {
                        literal.push('\'');
                        position += 2;
                    }
                    (Some('\''), _) => break,
                    (Some(c), _) => {
                        literal.push(*c);
                        position += 1;
                    }
                    (None, _) => return Err(OraError::syntax("an unterminated string")),
                }
            }
            position += 1;
            found.push(Token::Text(literal));
        } else if c == ':' && next == '=' {
            position += 2;
            found.push(Token::Symbol(":="));
        } else if c == '=' && next == '>' {
            position += 2;
            found.push(Token::Symbol("=>"));
        } else if c == ':' && is_word(next) {
            let name = word(position + 1);
            position += 1 + name.chars().count();
            found.push(Token::Bind(name.to_uppercase()));
        } else if c.is_ascii_digit() {
            let digits = word(position);
            position += digits.len();
            found.push(Token::Number(digits.parse().map_err(|_| OraError::syntax(digits))?));
        } else if is_word(c) {
            let name = word(position);
            position += name.chars().count();
            found.push(Token::Word(name.to_uppercase()));
        } else if let Some(symbol) = ["(", ")", ",", ";", ".", "="].into_iter().find(|symbol| symbol.starts_with(c)) {
            position += 1;
            found.push(Token::Symbol(symbol));
        } else {
            return Err(OraError::syntax(format!("encountered the symbol {c:?}")));
        }
    }
    Ok(found)
}

/// Returns the names of the bind variables in `text`, in the order of their first occurrence.
pub(crate) fn binds(text: &str) -> Result<Vec<String>, OraError> {
    let mut found: Vec<String> = Vec::new();
    for token in tokenize(text)? {
        match token {
            Token::Bind(name) if !found.contains(&name) => found.push(name),
            _ => {}
        }
    }
    Ok(found)
}

/// The packages that a block can call.
pub(crate) trait Packages {
    /// Calls a function or a procedure, such as `SYS.DBMS_LOCK.REQUEST`. Returns its result and its OUT parameters.
    fn call(&mut self, name: &str, arguments: &Arguments) -> Result<(Val, Vec<(String, Val)>), OraError>;

    /// Runs the statement of an `EXECUTE IMMEDIATE`, and returns the value for its `INTO` clause.
    fn execute(&mut self, sql: &str) -> Result<Val, OraError>;
}

/// The arguments of a call.
#[derive(Debug, Default)]
pub(crate) struct Arguments {
    pub(crate) named: HashMap<String, Val>,
    pub(crate) positional: Vec<Val>,
}

impl Arguments {
    pub(crate) fn get(&self, name: &str) -> Result<&Val, OraError> {
        self.named.get(name).ok_or_else(|| {
            OraError(
                6550,
                format!("ORA-06550: line 1, column 8:\nPLS-00306: wrong number or types of arguments, no {name}"),
            )
        })
    }
}

/// A variable or a bind.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Assignable {
    Variable(String),
    Bind(String),
}

struct Block<'a, P> {
    tokens: Vec<Token>,
    position: usize,
    values: HashMap<Assignable, Val>,
    packages: &'a mut P,
}

/// Runs a block. `inputs` are the values of the IN binds. Returns the values of the OUT binds.
pub(crate) fn run<P: Packages>(
    text: &str,
    inputs: &HashMap<String, Val>,
    packages: &mut P,
) -> Result<HashMap<String, Val>, OraError> {
    let values = inputs.iter().map(|(name, value)| (Assignable::Bind(name.clone()), value.clone())).collect();
    let mut block = Block { tokens: tokenize(text)?, position: 0, values, packages };
    if block.eat_word("DECLARE") {
        while !block.peek_word("BEGIN") {
            block.declaration()?;
        }
    }
    block.expect_word("BEGIN")?;
    while !block.peek_word("END") {
        block.statement(inputs)?;
    }
    block.expect_word("END")?;
    block.expect_symbol(";")?;
    if block.position != block.tokens.len() {
        return Err(OraError::syntax("unexpected text follows the end"));
    }
    let is_out = |name: &String| !inputs.contains_key(name);
    let outputs = block.values.into_iter().filter_map(|(target, value)| match target {
        Assignable::Bind(name) if is_out(&name) => Some((name, value)),
        _ => None,
    });
    Ok(outputs.collect())
}

impl<P: Packages> Block<'_, P> {
    fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.position)
    }

    fn next(&mut self) -> Result<Token, OraError> {
        let token = self.peek().cloned().ok_or_else(|| OraError::syntax("encountered the end of the text"))?;
        self.position += 1;
        Ok(token)
    }

    fn peek_word(&self, word: &str) -> bool {
        matches!(self.peek(), Some(Token::Word(found)) if found == word)
    }

    fn eat_word(&mut self, word: &str) -> bool {
        let matched = self.peek_word(word);
        self.position += usize::from(matched);
        matched
    }

    fn expect_word(&mut self, word: &str) -> Result<(), OraError> {
        match self.eat_word(word) {
            true => Ok(()),
            false => Err(OraError::syntax(format!("{word} is expected at {:?}", self.peek()))),
        }
    }

    fn eat_symbol(&mut self, symbol: &str) -> bool {
        let matched = matches!(self.peek(), Some(Token::Symbol(found)) if *found == symbol);
        self.position += usize::from(matched);
        matched
    }

    fn expect_symbol(&mut self, symbol: &str) -> Result<(), OraError> {
        match self.eat_symbol(symbol) {
            true => Ok(()),
            false => Err(OraError::syntax(format!("{symbol} is expected at {:?}", self.peek()))),
        }
    }

    fn declaration(&mut self) -> Result<(), OraError> {
        let Token::Word(name) = self.next()? else { return Err(OraError::syntax("a name is expected")) };
        match self.next()? {
            Token::Word(type_name) if type_name == "NUMBER" => {}
            Token::Word(type_name) if type_name == "VARCHAR2" => {
                self.expect_symbol("(")?;
                let Token::Number(_) = self.next()? else { return Err(OraError::syntax("a length is expected")) };
                self.expect_symbol(")")?;
            }
            other => return Err(OraError::syntax(format!("{other:?} is not a type"))),
        }
        self.values.insert(Assignable::Variable(name), Val::Null);
        self.expect_symbol(";")
    }

    fn assign(&mut self, target: Assignable, value: Val, inputs: &HashMap<String, Val>) -> Result<(), OraError> {
        match &target {
            Assignable::Bind(name) if inputs.contains_key(name) => {
                Err(OraError::syntax(format!("{name} is bound IN, and assigned to")))
            }
            Assignable::Variable(name) if !self.values.contains_key(&target) => Err(OraError(
                6550,
                format!("ORA-06550: line 1, column 1:\nPLS-00201: identifier '{name}' must be declared"),
            )),
            _ => {
                self.values.insert(target, value);
                Ok(())
            }
        }
    }

    fn statement(&mut self, inputs: &HashMap<String, Val>) -> Result<(), OraError> {
        if self.eat_word("EXECUTE") {
            self.expect_word("IMMEDIATE")?;
            let Token::Text(sql) = self.next()? else { return Err(OraError::syntax("a string is expected")) };
            let value = self.packages.execute(&sql)?;
            if self.eat_word("INTO") {
                let Token::Word(name) = self.next()? else { return Err(OraError::syntax("a variable is expected")) };
                self.assign(Assignable::Variable(name), value, inputs)?;
            }
            return self.expect_symbol(";");
        }
        let target = match self.next()? {
            Token::Bind(name) => Assignable::Bind(name),
            Token::Word(name) => Assignable::Variable(name),
            other => return Err(OraError::syntax(format!("{other:?} can't begin a statement"))),
        };
        if self.eat_symbol(":=") {
            let value = self.expression()?.1;
            self.assign(target, value, inputs)?;
        } else {
            let Assignable::Variable(first) = target else { return Err(OraError::syntax("a bind can't be called")) };
            let (_, outputs) = self.call(first)?;
            for (target, value) in outputs {
                self.assign(target, value, inputs)?;
            }
        }
        self.expect_symbol(";")
    }

    /// Evaluates an expression and returns its value. If the expression is just a variable or a bind, returns that too.
    fn expression(&mut self) -> Result<(Option<Assignable>, Val), OraError> {
        let unbound_error = |name: &str| OraError(1008, format!("ORA-01008: not all variables bound, {name}"));
        match self.next()? {
            Token::Number(number) => Ok((None, Val::Number(number))),
            Token::Text(text) => Ok((None, Val::Text(text))),
            Token::Bind(name) => {
                let target = Assignable::Bind(name.clone());
                let value = self.values.get(&target).cloned().ok_or_else(|| unbound_error(&name))?;
                Ok((Some(target), value))
            }
            Token::Word(word) => match word.as_str() {
                "TRUE" => Ok((None, Val::Boolean(true))),
                "FALSE" => Ok((None, Val::Boolean(false))),
                "NULL" => Ok((None, Val::Null)),
                _ => {
                    let target = Assignable::Variable(word.clone());
                    match self.values.get(&target).cloned() {
                        Some(value) => Ok((Some(target), value)),
                        None => self.call(word).map(|(value, _)| (None, value)),
                    }
                }
            },
            other => Err(OraError::syntax(format!("{other:?} can't begin an expression"))),
        }
    }

    /// Parses and runs a call. `first` is the first part of the callee's dotted name, and has already been read.
    fn call(&mut self, first: String) -> Result<(Val, Vec<(Assignable, Val)>), OraError> {
        let mut name = first;
        while self.eat_symbol(".") {
            let Token::Word(part) = self.next()? else { return Err(OraError::syntax("a name is expected")) };
            name = format!("{name}.{part}");
        }
        let (mut arguments, mut targets) = (Arguments::default(), HashMap::new());
        self.expect_symbol("(")?;
        while !self.eat_symbol(")") {
            let named = matches!(self.tokens.get(self.position + 1), Some(Token::Symbol("=>")));
            if named {
                let Token::Word(parameter) = self.next()? else {
                    return Err(OraError::syntax("a parameter is expected"));
                };
                self.expect_symbol("=>")?;
                let (target, value) = self.expression()?;
                targets.extend(target.map(|target| (parameter.clone(), target)));
                arguments.named.insert(parameter, value);
            } else {
                arguments.positional.push(self.expression()?.1);
            }
            if !self.eat_symbol(",") {
                self.expect_symbol(")")?;
                break;
            }
        }
        let (value, outputs) = self.packages.call(&name, &arguments)?;
        let outputs = outputs.into_iter().map(|(parameter, value)| {
            let target = targets.get(&parameter).cloned();
            target
                .map(|target| (target, value))
                .ok_or_else(|| OraError(6550, format!("PLS-00363: the argument of {parameter} can't be assigned to")))
        });
        Ok((value, outputs.collect::<Result<_, _>>()?))
    }
}
