//! The public items that 0.1.1 added, each held to its signature in that release.

pub mod address;
pub mod azure;
pub mod facade;
pub mod file;
pub mod mssql;
pub mod mysql;
pub mod oracle;
pub mod os;
pub mod postgres;
pub mod redis;
pub mod session;
pub mod zookeeper;
