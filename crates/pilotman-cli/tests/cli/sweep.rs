//! Runs a sample of `cargo xtask sweep`.

#[test]
fn one_broken_exchange_costs_no_tick_under_load_in_real_time() {
    let command = env!("CARGO_BIN_EXE_pilotman");
    if !["redis", "postgres"].into_iter().any(pilotman_testkit::servers::is_skipped) {
        pilotman_sweep::run(["--command", command, "--every=3", "redis/job", "postgres/job"]).unwrap();
    }
}
