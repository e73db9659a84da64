//! Tests `pilotman jobs --check` as a job of the crontab.

use pilotman_testkit::wait::eventually;

use super::{Instance, with_job};
use crate::common::*;

const PILOTMAN: &str = env!("CARGO_BIN_EXE_pilotman");

#[test]
fn check_alerts_while_it_is_the_only_job_and_then_recovers() {
    let scratch = with_job("", &format!("'{PILOTMAN}' jobs --check --grace 0s >listing"));
    let mut instance = Instance::start(&scratch, &scratch.url());
    assert_eq!(instance.wait_for("ended")["code"], 1);
    assert!(instance.log().contains("no job but this check's own"), "{}", instance.log());

    assert_eq!(code(&scratch.run(&["run", "--tick", "1", "other", "true"])), 0);
    eventually("the alert ends", || instance.events("ended").iter().any(|ended| ended["code"] == 0));
    instance.stop();
    assert!(scratch.read("listing").lines().any(|line| line.starts_with("job ")), "{}", scratch.read("listing"));
}

#[test]
fn own_job_counts_if_it_is_named_or_on_another_backend() {
    let (here, elsewhere) = (Scratch::new(), Scratch::new());
    for scratch in [&here, &elsewhere] {
        assert_eq!(code(&scratch.run(&["run", "--tick", "0", "other", "true"])), 0);
        assert_eq!(code(&scratch.run(&["run", "--tick", "0", "alert", "false"])), 1);
    }
    for (tick, options, status) in [("1", &["alert"][..], 1), ("2", &["--backend", &elsewhere.url()], 1), ("3", &[], 0)]
    {
        let mut check = here.pilotman(&["run", "--tick", tick, "alert", "--", PILOTMAN, "jobs", "--max-age", "1h"]);
        let output = check.args(options).output().unwrap();
        assert_eq!(code(&output), status, "{options:?}: {output:?}");
    }
}
