#![doc = include_str!("../sqlx.md")]
#![forbid(unsafe_code)]

#[cfg(any(feature = "mysql", feature = "postgres"))]
mod failure;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod table;
