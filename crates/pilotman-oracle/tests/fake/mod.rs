//! A fake database behind the driver interface. It runs the same PL/SQL blocks as a real one, and its locks behave as
//! documented for `DBMS_LOCK`. It listens on loopback, so that several processes can share it.

#![allow(dead_code, reason = "each test target uses a part of it")]

mod client;
mod locks;
mod plsql;
mod rights;
mod server;

#[allow(unused_imports, reason = "each test target uses a part of it")]
pub(crate) use client::FakeDriver;
#[allow(unused_imports, reason = "each test target uses a part of it")]
pub(crate) use locks::{
    DEADLOCK, ILLEGAL_HANDLE, LockEntry, Locks, MAXWAIT, OWNERSHIP_ERROR, PARAMETER_ERROR, SUCCESS, SessionEnded,
    TIMEOUT, compatible,
};
#[allow(unused_imports, reason = "each test target uses a part of it")]
pub(crate) use rights::Rights;
#[allow(unused_imports, reason = "each test target uses a part of it")]
pub(crate) use server::{Database, Statement};
