//! Benchmarks the os backend against a bare System V semaphore, and measures cross-process wakeup latency.

#[cfg(target_os = "linux")]
#[path = "os/flock.rs"]
mod flock;
#[cfg(target_os = "linux")]
#[path = "os/pair.rs"]
mod pair;
#[cfg(target_os = "linux")]
#[path = "os/semop.rs"]
mod semop;
#[cfg(target_os = "linux")]
#[path = "wake.rs"]
mod wake;

#[cfg(target_os = "linux")]
fn main() -> Result<(), pilotman_bench::Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => {
            let directory = tempfile::Builder::new().prefix("pilotman-bench-").tempdir_in("/dev/shm")?;
            let url = format!("os://?directory={}", directory.path().display());
            pair::measure(&url)?;
            let ours_after_crash = wake::measure(&url)?;
            let flock_after_crash = flock::measure(&directory.path().join("flock"))?;
            pilotman_bench::figure("wake-crash-against-flock", ours_after_crash / flock_after_crash, "×");
            Ok(())
        }
        // The benchmark spawns itself as the holder process.
        ["hold", url] => wake::run_holder(url),
        ["flock", path] => flock::run_holder(path),
        _ => Err("this program takes no arguments".into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn main() {
    eprintln!("this benchmark needs Linux's System V semaphores with SEM_UNDO");
    std::process::exit(1);
}
