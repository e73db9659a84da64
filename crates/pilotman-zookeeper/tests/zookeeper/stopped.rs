//! Tests a holder process that is suspended for longer than its session timeout.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use pilotman_core::{HoldState, Release};

use crate::common::{locks, ms, unique, wait_for_grant, waiter, zookeeper};

const NAME_VARIABLE: &str = "PILOTMAN_STOPPED_NAME";
const PORT_VARIABLE: &str = "PILOTMAN_STOPPED_PORT";

/// Kills the process when it is dropped.
struct Holder(Child);

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn signal(child: &Child, signal: &str) {
    assert!(Command::new("kill").args([signal, &child.id().to_string()]).status().unwrap().success());
}

/// The child process of the next test. It does nothing unless that test starts it.
#[tokio::test(flavor = "multi_thread")]
async fn child_process() {
    let (Ok(name), Ok(port)) = (std::env::var(NAME_VARIABLE), std::env::var(PORT_VARIABLE)) else { return };
    let locks = locks(port.parse().unwrap());
    let guard = locks.mutex(&name).acquire().await.unwrap();
    println!("\nholds");
    let mut last_check = std::time::Instant::now();
    loop {
        // The first check after the process resumes must show the loss.
        let (now, state) = (std::time::Instant::now(), guard.state());
        if now - last_check > Duration::from_secs(2) {
            println!("\nlooked {state:?}");
            println!(
                "\nreleased {:?}",
                guard.release().await.map(|release| matches!(release, Release::AlreadyLost(_)))
            );
            return;
        }
        // The process can also be stopped between reading the clock and reading the state.
        assert!(state != HoldState::Lost || now.elapsed() > Duration::from_secs(2));
        last_check = now;
        tokio::time::sleep(ms(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_process_sees_loss_at_first_check() {
    let port = zookeeper();
    let name = unique("stopped");
    let program = std::env::current_exe().unwrap();
    let mut command = Command::new(program);
    command.args(["--exact", "stopped::child_process", "--nocapture"]);
    command.env(NAME_VARIABLE, &name).env(PORT_VARIABLE, port.to_string()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut holder = Holder(command.spawn().unwrap());
    let mut lines = BufReader::new(holder.0.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line == "holds"), "the child did not acquire the lock");
    let others = locks(port);
    assert!(others.mutex(&name).try_acquire().await.unwrap().is_none());
    let next = waiter(&others.mutex(&name));
    signal(&holder.0, "-STOP");
    let (guard, _) = wait_for_grant(next).await;
    signal(&holder.0, "-CONT");
    let state_line = lines.find(|line| line.starts_with("looked"));
    assert_eq!(state_line.as_deref(), Some("looked Lost"));
    let released = lines.find(|line| line.starts_with("released"));
    assert_eq!(released.as_deref(), Some("released Ok(true)"));
    assert_ne!(guard.state(), HoldState::Lost, "the late release must not affect the new holder");
    guard.release().await.unwrap();
    others.close().await;
}
