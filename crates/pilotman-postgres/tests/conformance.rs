//! Runs the conformance suite on PostgreSQL. The full tier adds the oldest and newest supported versions, transaction
//! scope, PgBouncer and the lock table. Some of those also run the basic cases in the quick tier: see
//! `.cargo/config.toml`. The suite of `pilotman-sqlx` has the table's other setups.

mod suite;

use pilotman_postgres::Scope;

fn main() -> std::process::ExitCode {
    let full_tier = [
        suite::server("postgres-oldest", "postgres-oldest", Scope::Session),
        suite::server("postgres-newest", "postgres-newest", Scope::Session),
        suite::server("postgres-transaction", "postgres", Scope::Transaction),
        suite::server("pgbouncer", "pgbouncer", Scope::Transaction),
        suite::lock_table("postgres-lease"),
    ];
    let full_tier = full_tier.into_iter().flatten().map(|under_test| under_test.async_only().full_tier_only());
    pilotman_conformance::main_all(suite::server("postgres", "postgres", Scope::Session).into_iter().chain(full_tier))
}
