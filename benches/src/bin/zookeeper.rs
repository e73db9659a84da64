//! Benchmarks the ZooKeeper backend against the same client's bare requests and built-in lock, on a private server.

#[cfg(unix)]
#[path = "zookeeper/hand_off.rs"]
mod hand_off;
#[cfg(unix)]
#[path = "zookeeper/pair.rs"]
mod pair;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    use pilotman_testkit::servers::zookeeper::ZooKeeper;

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let server = ZooKeeper::start(&[])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (pairs, holds_per_session) = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => (400, 400),
        // A quick run for development.
        ["short"] => (50, 50),
        _ => return Err("unknown argument; expected: short".into()),
    };
    runtime.block_on(pair::measure(&server.address(), pairs))?;
    runtime.block_on(hand_off::measure(&server.address(), holds_per_session))
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark is not supported on this platform");
    std::process::exit(1);
}
