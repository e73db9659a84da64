//! Tests that a due time is used up only by a command that has begun.

use pilotman_testkit::wait::eventually;
use serde_json::json;

use super::due_times::says;
use super::{Instance, last_run, with_crontab, with_job};

#[test]
fn due_time_stays_open_while_its_shell_has_no_interpreter() {
    let scratch = with_crontab("CRON_TZ=UTC\nSHELL=./shell\n# pilotman: job\n*/6 * * * * * * true\n");
    scratch.write_script("shell", "#!/no/such/interpreter\n");
    let mut instance = Instance::start(&scratch, &scratch.url());
    let error = instance.wait_for("error");
    assert!(error["code"] == 127 && says(&error, "will try again") && says(&error, "interpreter"), "{error}");
    eventually("a tick gets a second try", || {
        instance.events("started").windows(2).any(|pair| pair[0]["tick"] == pair[1]["tick"])
    });

    let mended = scratch.write_script("mended", "#!/bin/sh\nexec /bin/sh \"$@\"\n");
    std::fs::rename(mended, scratch.path("shell")).unwrap();
    assert_eq!(instance.wait_for("ended")["code"], 0);
    instance.stop();
}

#[test]
fn command_that_exits_like_a_failed_start_uses_up_its_due_time() {
    let scratch = with_job("", "echo $PILOTMAN_TICK >>runs; exit 127");
    let mut instance = Instance::start(&scratch, &scratch.url());
    eventually("two runs", || instance.events("ended").len() >= 2);
    instance.stop();

    let runs = scratch.read("runs");
    assert!(runs.lines().is_sorted_by(|first, second| first < second), "{runs}");
    let run = last_run(&scratch);
    assert_eq!(json!([run["state"], run["exit_status"]]), json!(["failed", 127]));
    assert!(instance.events("error").is_empty(), "{}", instance.log());
}
