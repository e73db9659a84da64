//! Measures `leave-free=20%`: how often a polling client gets a mutex that six pilotman clients contend for, and how
//! much throughput those six lose.

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    unix::main()
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark is not supported on this platform");
    std::process::exit(1);
}

#[cfg(unix)]
mod unix {
    use std::time::{Duration, Instant};

    use pilotman::{Locks, Primitive};
    use pilotman_bench::{Failure, figure, release};
    use pilotman_testkit::plain_lock::PlainLock;
    use pilotman_testkit::servers::redis::Node;
    use tokio::runtime::Runtime;
    use tokio::task::JoinSet;

    const CLIENTS: usize = 6;
    const HOLD_TIME: Duration = Duration::from_millis(20);
    const RUN_DURATION: Duration = Duration::from_secs(24);

    pub(super) fn main() -> Result<(), Failure> {
        let runtime = Runtime::new()?;
        let directory = tempfile::tempdir()?;
        let file_url = format!("file://{}?", directory.path().display());
        let path = runtime.block_on(async {
            let locks = Locks::connect(&file_url).await?;
            // The first acquire creates the lock file.
            release(locks.mutex("m").acquire().await?).await?;
            Ok::<_, Failure>(locks.physical_name("m", Primitive::Mutex)?)
        })?;
        measure(&runtime, "file", &file_url, PlainLock::file(path.as_ref())?)?;

        let nodes = (0..3).map(|_| Node::start(&[])).collect::<Result<Vec<_>, _>>()?;
        let hosts: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
        measure(&runtime, "redlock", &format!("redlock://{}?", hosts.join(",")), PlainLock::redis(&nodes, "m")?)?;
        let node = Node::start(&[])?;
        measure(&runtime, "redis", &format!("{}?", node.url()), PlainLock::redis([&node], "m")?)
    }

    /// Prints the figures for one backend. `url` must end with `?`, so that the option can be appended.
    fn measure(runtime: &Runtime, name: &str, url: &str, mut poller: PlainLock) -> Result<(), Failure> {
        // Warm up: a new quorum takes a moment to agree on its members.
        runtime.block_on(contend(url, RUN_DURATION / 24))?;
        let period_without_option = runtime.block_on(contend(url, RUN_DURATION / 4))?;
        let polling = runtime.spawn_blocking(move || poller.poll(RUN_DURATION, || {}));
        let period_with_option = runtime.block_on(contend(&format!("{url}leave-free=20%"), RUN_DURATION))?;
        let poller_holds = runtime.block_on(polling)??;
        figure(&format!("{name}-poller"), RUN_DURATION.as_secs_f64() / poller_holds.max(1) as f64, "s");
        figure(&format!("{name}-ours"), period_with_option / period_without_option, "×");
        Ok(())
    }

    /// Runs the contending clients, each with its own backend. Returns the period: the mean seconds
    /// from one hold to the next.
    async fn contend(url: &str, time: Duration) -> Result<f64, Failure> {
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            let locks = Locks::connect(url).await?;
            clients.spawn(async move {
                let (start, mut holds) = (Instant::now(), 0_u32);
                while start.elapsed() < time {
                    let guard = locks.mutex("m").acquire().await?;
                    tokio::time::sleep(HOLD_TIME).await;
                    release(guard).await?;
                    holds += 1;
                }
                Ok::<_, Failure>(holds)
            });
        }
        let mut holds = 0;
        while let Some(result) = clients.join_next().await {
            holds += result??;
        }
        Ok(time.as_secs_f64() / f64::from(holds.max(1)))
    }
}
