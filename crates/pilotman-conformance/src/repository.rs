//! Settings for the runs in pilotman's own repository. They come from the environment, and are no part of the API.

/// Returns whether every tier has only the variants of the quick tier. The repository has dozens of server versions and
/// setups, so `cargo xtask test` asks for that.
pub(crate) fn runs_one_variant() -> bool {
    std::env::var_os("PILOTMAN_TEST_ONE_VARIANT").is_some()
}

/// Returns whether this setup of the full tier also runs the [basic cases](crate::case::Variant::is_basic) in the quick
/// tier. `.cargo/config.toml` has the list.
pub(crate) fn runs_basic_cases(setup: &str) -> bool {
    std::env::var("PILOTMAN_TEST_BASIC_SETUPS").is_ok_and(|setups| setups.split(',').any(|listed| listed == setup))
}
