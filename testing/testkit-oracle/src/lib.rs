#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod builtin;
mod catalog;
mod connection;
pub mod database;
pub mod dbms_lock;
mod faults;
mod message;
mod packet;
mod password;
mod plsql;
mod server;
mod tables;
mod ttc;

pub use catalog::{Catalog, Privilege, Sequence};
pub use faults::{Fault, Moment, Reply};
pub use server::{Session, Settings, StandIn};
