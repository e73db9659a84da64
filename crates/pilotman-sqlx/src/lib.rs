//! Locks and fences inside your sqlx transactions.
