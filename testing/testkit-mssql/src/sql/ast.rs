//! Statements and expressions.

use crate::wire::types::{Type, Value};

#[derive(Debug, Clone)]
pub(crate) enum Statement {
    Block(Vec<Self>),
    If {
        condition: Expression,
        then: Box<Self>,
        otherwise: Option<Box<Self>>,
    },
    While {
        condition: Expression,
        body: Box<Self>,
    },
    Declare(Vec<(String, Type, Option<Expression>)>),
    Set(String, Expression),
    /// `SET` of a session option: its name and values.
    Option(String, Vec<String>),
    Select(Box<Select>),
    Call {
        /// The variable that receives the return status.
        result: Option<String>,
        procedure: String,
        arguments: Vec<Argument>,
    },
    /// `BEGIN TRANSACTION`.
    Begin,
    Commit,
    Rollback,
    Kill(i64),
    /// `WAITFOR DELAY`.
    Wait(Expression),
    /// `RAISERROR(text, 0, 1) WITH NOWAIT`.
    Notice(Expression),
    CreateSequence(NewSequence),
    /// Changes the increment or restarts the sequence.
    AlterSequence {
        name: String,
        increment: Option<i64>,
        restart: Option<i64>,
    },
    DropSequence(String),
    CreateTable(String, Vec<NewColumn>),
    /// Changes the rows of the named table.
    Change(String, Change),
}

/// A column of `CREATE TABLE`.
#[derive(Debug, Clone)]
pub(crate) struct NewColumn {
    pub(crate) name: String,
    pub(crate) kind: Type,
    /// `NOT NULL`.
    pub(crate) is_required: bool,
    pub(crate) is_key: bool,
}

#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// The columns, and the query for their values.
    Insert(Vec<String>, Box<Select>),
    /// The assignments, and the condition.
    Update(Vec<(String, Expression)>, Expression),
    Delete(Expression),
}

/// The options of `CREATE SEQUENCE`.
#[derive(Debug, Clone)]
pub(crate) struct NewSequence {
    pub(crate) name: String,
    pub(crate) kind: Type,
    pub(crate) start: i64,
    pub(crate) increment: i64,
    pub(crate) min_value: i64,
    pub(crate) max_value: i64,
    pub(crate) cycles: bool,
}

/// An argument of `EXEC`.
#[derive(Debug, Clone)]
pub(crate) struct Argument {
    pub(crate) name: String,
    pub(crate) value: Expression,
    /// Whether the argument is marked `OUTPUT`.
    pub(crate) out: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Select {
    /// The values, with the names of their columns.
    pub(crate) items: Vec<(Expression, String)>,
    pub(crate) from: Vec<Source>,
    pub(crate) condition: Option<Expression>,
    /// `ORDER BY`, ascending.
    pub(crate) order: Option<Expression>,
    pub(crate) top: Option<usize>,
}

/// A view to read from, with its `ON` condition if it is left-joined.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) view: String,
    pub(crate) alias: String,
    pub(crate) on: Option<Expression>,
}

#[derive(Debug, Clone)]
pub(crate) enum Expression {
    Value(Value),
    Variable(String),
    /// `@@NAME`.
    Global(String),
    /// A column: the alias of its view, if given, and its name.
    Column(Option<String>, String),
    Call(String, Vec<Self>),
    Not(Box<Self>),
    Negative(Box<Self>),
    Operation(Operator, Box<Self>, Box<Self>),
    Cast(Box<Self>, Type),
    Case {
        when: Vec<(Self, Self)>,
        otherwise: Option<Box<Self>>,
    },
    NextValue(String),
    Exists(Box<Select>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Or,
    And,
    Equal,
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
}
