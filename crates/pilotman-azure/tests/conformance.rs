//! Runs the conformance suite on Azurite with a shared key, on leases and on ETags. With `--include-ignored`, it also
//! runs on leases with a shared access signature.

mod shared;
mod suite;

use pilotman_conformance::LeaseCases;
use pilotman_core::NameRule;

fn main() -> std::process::ExitCode {
    // The shortest lease lasts 15 s, which makes the lease cases slow. So they run only once: with the shared key
    // and the async API.
    let key = suite::azurite("azure", suite::Access::SharedKey, NameRule::Strict);
    let sas = suite::azurite("azure-sas", suite::Access::Sas, NameRule::Strict);
    let sas = sas.map(|under_test| under_test.lease_cases(LeaseCases::None).async_only().full_tier_only());
    pilotman_conformance::main_all(
        key.map(|under_test| under_test.lease_cases(LeaseCases::Async)).into_iter().chain(sas).chain(suite::etags()),
    )
}
