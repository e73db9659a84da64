//! Tests the SQL Server stand-in, at the byte level and through the real driver.
//!
//! The module `documented` checks that the stand-in follows Microsoft's documentation. The module `official` uses the
//! Node.js driver `tedious` to compare replies with those recorded from SQL Server.

mod attention;
mod common;
mod documented;
mod endings;
mod logins;
mod modes;
mod official;
mod protocol;
mod queue;
mod random;
mod statements;
mod tables;
