//! The subset of Transact-SQL that the lock backend and its tests use.

pub(crate) mod ast;
mod expression;
mod lexer;
mod parser;
mod select;
mod statement;
mod table;

pub(crate) use parser::{declarations, parse};
