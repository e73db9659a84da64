//! Tests the SQL Server stand-in, at the byte level and through the real driver.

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
