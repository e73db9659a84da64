//! Tests the command on etcd, beside `etcdctl lock`.

use std::process::{Command, Stdio};
use std::thread;

use pilotman_testkit::servers::etcd::etcdctl;
use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::{Process, unique};

use crate::common::*;

/// How many times each client increments the counter.
const ROUNDS: usize = 8;
/// The pause between the read and the write is longer than a client takes to start, so two holders lose an update.
const INCREMENT: &str = r#"read count < "$0"; sleep 0.05; echo $((count + 1)) > "$0""#;

#[test]
fn etcdctl_and_run_share_a_counter_without_a_lost_update() {
    let Some(server) = shared_or_skip("etcd") else { return };
    let (scratch, prefix) = (Scratch::new(), unique());
    let counter = scratch.write("counter", "0\n");
    let ours = || pilotman_command(&["run", "--backend", &format!("{}/{prefix}", server.url()), "counter"]);
    let theirs = || {
        let mut command = etcdctl(&server.ports()).unwrap();
        command.args(["lock", &format!("/{prefix}/counter")]).stdin(Stdio::null());
        command
    };
    let clients: [&(dyn Fn() -> Command + Sync); 4] = [&ours, &theirs, &ours, &theirs];
    thread::scope(|scope| {
        for (index, client) in clients.into_iter().enumerate() {
            let (counter, log) = (&counter, scratch.path(&format!("log-{index}")));
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    let mut command = client();
                    command.args(["--", "sh", "-c", INCREMENT]).arg(counter);
                    let status = Process::spawn("a client", command, &log).unwrap().wait_exit(TEST_TIMEOUT).unwrap();
                    assert!(status.success(), "{status}: {}", std::fs::read_to_string(&log).unwrap());
                }
            });
        }
    });
    assert_eq!(scratch.read("counter").trim(), (clients.len() * ROUNDS).to_string());
}
