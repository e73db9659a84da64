//! A holder is stopped, and resumes after the next holder has written. The resource refuses its late write if it has
//! a fence, and accepts it otherwise.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pilotman::{Locks, Primitive};
use pilotman_testkit::servers::shared;
use pilotman_testkit::{Process, unique};

use crate::resource::{Resource, block_on};

const LONG: Duration = Duration::from_secs(30);
const PLACE: &str = "PILOTMAN_TEST_PLACE";
const LOCK: &str = "PILOTMAN_TEST_LOCK";
const FENCED: &str = "PILOTMAN_TEST_FENCED";
const SIGN: &str = "PILOTMAN_TEST_SIGN";

/// The lock is free when the lease of the stopped process has ended.
pub(crate) fn after_its_lease<R: Resource>(module: &str, test: &str) {
    let module = module.split_once("::").expect("a module of this program").1;
    story::<R>(&format!("{module}::{test}"), "redis", "lease=1s&prefix=fencing:", false);
}

/// The lock is free when an administrator has ended the session of the stopped process.
pub(crate) fn after_its_session<R: Resource>(test: &str) {
    story::<R>(test, "postgres", "", true);
}

fn story<R: Resource>(test: &str, server: &str, options: &str, ends_session: bool) {
    if std::env::var_os(PLACE).is_some() {
        return block_on(stopped::<R>());
    }
    let url = shared(server).unwrap().url().to_owned();
    let url = format!("{url}{}{options}", if url.contains('?') { '&' } else { '?' });
    for is_fenced in [true, false] {
        let (directory, lock) = (tempfile::tempdir().unwrap(), unique());
        let sign = directory.path().join("go on");
        block_on(async {
            let mut value = R::make().await;
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args([test, "--exact", "--nocapture"]).env(PLACE, value.place()).env(LOCK, &lock).env(SIGN, &sign);
            command.env("PILOTMAN_BACKEND", &url).env(FENCED, is_fenced.to_string());
            let mut process = Process::spawn("the holder", command, &directory.path().join("log")).unwrap();
            let log = process.log().to_owned();
            let said = || std::fs::read_to_string(&log).unwrap();
            process.wait_ready(LONG, || said().contains("it has the lock")).unwrap();
            process.freeze().unwrap();

            let locks = Locks::connect(&url).await.unwrap();
            if ends_session {
                locks.force_release(&lock, Primitive::Mutex).await.unwrap();
            }
            let guard = locks.mutex(&lock).fenced().unwrap().acquire_timeout(LONG).await.unwrap();
            value.write(is_fenced.then(|| guard.fence()).as_ref(), "new").await.unwrap();

            std::fs::write(&sign, "").unwrap();
            process.thaw().unwrap();
            assert!(process.wait_exit(LONG).unwrap().success(), "{}", said());
            let (outcome, left) = if is_fenced { ("refused: Stale", "new") } else { ("written", "late") };
            assert!(said().contains(outcome), "{}", said());
            assert_eq!(value.read().await, left);
            guard.release().await.unwrap();
        });
    }
}

/// The child process: it acquires the lock, and doesn't notice the loss.
async fn stopped<R: Resource>() {
    let variable = |name| std::env::var(name).unwrap();
    let mut value = R::open(&variable(PLACE)).await;
    let locks = Locks::from_env().unwrap();
    let guard = locks.mutex(variable(LOCK)).fenced().unwrap().acquire().await.unwrap();
    println!("it has the lock");
    while !Path::new(&variable(SIGN)).exists() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let fence = (variable(FENCED) == "true").then(|| guard.fence());
    match value.write(fence.as_ref(), "late").await {
        Ok(()) => println!("written"),
        Err(error) => println!("refused: {:?}: {error}", error.kind()),
    }
}
