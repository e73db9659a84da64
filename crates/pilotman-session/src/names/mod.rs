//! Maps names to advisory locks, for the backends and for [`sql`](crate::sql). Not a stable interface.

pub mod mysql;
pub mod postgres;
