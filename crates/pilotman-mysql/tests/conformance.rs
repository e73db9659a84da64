//! Runs the conformance suite on MariaDB, and in the full tier also on MySQL.

mod suite;

use pilotman_core::NameRule;

fn main() -> std::process::ExitCode {
    let mysql = suite::server("mysql", "mysql", NameRule::Strict);
    let mysql = mysql.map(|under_test| under_test.async_only().full_tier_only());
    pilotman_conformance::main_all(suite::server("mariadb", "mariadb", NameRule::DotNet).into_iter().chain(mysql))
}
