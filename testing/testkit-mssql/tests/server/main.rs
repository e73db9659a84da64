//! Tests the SQL Server stand-in, at the byte level and through the real driver.
//!
//! `documented` checks the rules in Microsoft's documentation. `official` uses tedious, a Node.js driver, to compare
//! replies with those recorded from SQL Server.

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
