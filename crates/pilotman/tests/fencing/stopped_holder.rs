//! Freezes a holder, and resumes it after the next holder has written. The resource must reject the resumed holder's
//! write if it carries a fence, which is stale by then. Without a fence, the write must succeed.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pilotman::{Locks, Primitive};
use pilotman_testkit::servers::shared;
use pilotman_testkit::{Process, unique};

use crate::resource::{Resource, block_on};

const TIMEOUT: Duration = Duration::from_secs(30);
// The environment variables that pass the scenario to the child process.
const LOCATION: &str = "PILOTMAN_TEST_LOCATION";
const LOCK: &str = "PILOTMAN_TEST_LOCK";
const FENCED: &str = "PILOTMAN_TEST_FENCED";
const RESUME_FILE: &str = "PILOTMAN_TEST_RESUME_FILE";

/// Runs the scenario in which the frozen holder's lease expires. `module` and `test` name the calling test, which the
/// child process runs again.
pub(crate) fn after_lease_expiry<R: Resource>(module: &str, test: &str) {
    let module = module.split_once("::").expect("the module path starts with the crate name").1;
    run_scenario::<R>(&format!("{module}::{test}"), "redis", "lease=1s&operation-timeout=30s&prefix=fencing:", false);
}

/// Runs the scenario in which the frozen holder's session is killed. `test` names the calling test, which the child
/// process runs again.
pub(crate) fn after_session_kill<R: Resource>(test: &str) {
    run_scenario::<R>(test, "postgres", "", true);
}

fn run_scenario<R: Resource>(test: &str, server: &str, options: &str, ends_session: bool) {
    if std::env::var_os(LOCATION).is_some() {
        return block_on(run_stopped_holder::<R>());
    }
    let url = shared(server).unwrap().url().to_owned();
    let url = format!("{url}{}{options}", if url.contains('?') { '&' } else { '?' });
    for is_fenced in [true, false] {
        let (directory, lock) = (tempfile::tempdir().unwrap(), unique());
        let resume_file = directory.path().join("go on");
        block_on(async {
            let mut resource = R::create().await;
            let mut command = Command::new(std::env::current_exe().unwrap());
            command
                .args([test, "--exact", "--nocapture"])
                .env(LOCATION, resource.location())
                .env(LOCK, &lock)
                .env(RESUME_FILE, &resume_file);
            command.env("PILOTMAN_BACKEND", &url).env(FENCED, is_fenced.to_string());
            let mut process = Process::spawn("the holder", command, &directory.path().join("log")).unwrap();
            let log = process.log().to_owned();
            let read_log = || std::fs::read_to_string(&log).unwrap();
            process.wait_ready(TIMEOUT, || read_log().contains("lock acquired")).unwrap();
            process.freeze().unwrap();

            // Only the frozen holder needs a short lease.
            let locks = Locks::connect(&url.replace("lease=1s&", "")).await.unwrap();
            if ends_session {
                locks.force_release(&lock, Primitive::Mutex).await.unwrap();
            }
            let guard = locks.mutex(&lock).fenced().unwrap().acquire_timeout(TIMEOUT).await.unwrap();
            resource.write(is_fenced.then(|| guard.fence()).as_ref(), "new").await.unwrap();

            std::fs::write(&resume_file, "").unwrap();
            process.thaw().unwrap();
            assert!(process.wait_exit(TIMEOUT).unwrap().success(), "{}", read_log());
            let (outcome, final_value) = if is_fenced { ("refused: Stale", "new") } else { ("written", "late") };
            assert!(read_log().contains(outcome), "{}", read_log());
            assert_eq!(resource.read().await, final_value);
            guard.release().await.unwrap();
        });
    }
}

/// Runs in the child process. Acquires the lock, waits for the resume file, then writes without checking for a loss.
async fn run_stopped_holder<R: Resource>() {
    let variable = |name| std::env::var(name).unwrap();
    let mut resource = R::open(&variable(LOCATION)).await;
    let locks = Locks::from_env().unwrap();
    let guard = locks.mutex(variable(LOCK)).fenced().unwrap().acquire().await.unwrap();
    println!("lock acquired");
    while !Path::new(&variable(RESUME_FILE)).exists() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let fence = (variable(FENCED) == "true").then(|| guard.fence());
    match resource.write(fence.as_ref(), "late").await {
        Ok(()) => println!("written"),
        Err(error) => println!("refused: {:?}: {error}", error.kind()),
    }
}
