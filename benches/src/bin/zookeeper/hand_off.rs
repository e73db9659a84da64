//! Measures hand-offs among several sessions. The baseline is the lock built into `zookeeper_client`.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use futures_util::future::try_join_all;
use pilotman_bench::{Failure, figure, median, quantile};
use pilotman_core::{Locks, Release};
use pilotman_zookeeper::zookeeper_client::{Acls, Client, CreateMode, LockOptions, LockPrefix};

use crate::pair::{connect, locks};

const SESSIONS: usize = 8;
/// How many times pilotman and the baseline each run, in alternation.
const RUNS: usize = 3;
const BASELINE_PATH: &str = "/theirs";

/// Records the time from the start of each release to the next acquire. The tuple contains the start of the latest
/// release, and the samples in milliseconds.
#[derive(Clone, Default)]
struct HandOffTimer(Arc<Mutex<(Option<Instant>, Vec<f64>)>>);

impl HandOffTimer {
    fn on_acquire(&self) {
        let mut state = self.0.lock().expect("mutex poisoned");
        if let Some(start) = state.0.take() {
            state.1.push(start.elapsed().as_secs_f64() * 1e3);
        }
    }

    fn on_release(&self) {
        self.0.lock().expect("mutex poisoned").0 = Some(Instant::now());
    }

    /// Takes the samples of one run. The first few may be from before all sessions were contending.
    fn take_samples(&self) -> Vec<f64> {
        let mut state = self.0.lock().expect("mutex poisoned");
        state.0 = None;
        std::mem::take(&mut state.1)
    }
}

pub(crate) async fn measure(address: &str, holds_per_session: usize) -> Result<(), Failure> {
    let setup_client = connect(address).await?;
    setup_client.create(BASELINE_PATH, b"", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
    let baseline_clients: Vec<Client> = try_join_all((0..SESSIONS).map(|_| connect(address))).await?;
    let our_clients: Vec<Locks> = (0..SESSIONS).map(|_| locks(address)).collect::<Result<_, _>>()?;
    let (mut theirs, mut ours) = (Vec::new(), Vec::new());
    let timer = HandOffTimer::default();
    for _ in 0..RUNS {
        try_join_all(
            baseline_clients
                .iter()
                .map(|client| tokio::spawn(run_baseline(client.clone(), timer.clone(), holds_per_session))),
        )
        .await?;
        theirs.extend(timer.take_samples());
        try_join_all(
            our_clients.iter().map(|locks| tokio::spawn(run_pilotman(locks.clone(), timer.clone(), holds_per_session))),
        )
        .await?;
        ours.extend(timer.take_samples());
    }
    figure("hand-off", median(&ours) / median(&theirs), "×");
    figure("hand-off-pilotman-p50", median(&ours), "ms");
    figure("hand-off-pilotman-p99", quantile(&ours, 0.99), "ms");
    figure("hand-off-client-p50", median(&theirs), "ms");
    figure("hand-off-client-p99", quantile(&theirs, 0.99), "ms");
    Ok(())
}

async fn run_baseline(client: Client, timer: HandOffTimer, count: usize) {
    for _ in 0..count {
        let prefix = LockPrefix::new_curator(BASELINE_PATH, "lock-").expect("invalid lock path");
        let options = LockOptions::new(Acls::anyone_all());
        let lock = client.lock(prefix, b"", options).await.expect("acquire failed");
        timer.on_acquire();
        timer.on_release();
        client.delete(lock.lock_path(), None).await.expect("release failed");
    }
}

async fn run_pilotman(locks: Locks, timer: HandOffTimer, count: usize) {
    let mutex = locks.mutex("ours");
    for _ in 0..count {
        let guard = mutex.acquire().await.expect("acquire failed");
        timer.on_acquire();
        timer.on_release();
        assert_eq!(guard.release().await.expect("release failed"), Release::Released);
    }
}
