//! Runs the conformance suite on one member. With `--include-ignored`, it also runs on three.

#[cfg(target_os = "linux")]
mod suite {
    use std::any::Any;
    use std::time::{Duration, Instant};

    use pilotman_conformance::{LoseHold, UnderTest};
    use pilotman_core::Primitive;
    use pilotman_etcd::{Etcd, EtcdBackend};
    use pilotman_testkit::servers::{etcd, is_available, is_skipped, shared};
    use pilotman_testkit::{unique, wait};

    /// Returns the ports and the prefix of a place, which is `PORT-PORT-…-UNIQUE`.
    fn parse(place: &str) -> (Vec<u16>, String) {
        // For a listing the place has no port, and the backend is never used.
        let ports = place.rsplit_once('-').map_or("1", |(ports, _)| ports);
        (ports.split('-').map(|port| port.parse().unwrap()).collect(), format!("/{place}/"))
    }

    fn connect(place: &str) -> EtcdBackend {
        let (ports, prefix) = parse(place);
        EtcdBackend::new(Etcd::hosts(ports.iter().map(|port| format!("127.0.0.1:{port}"))).unwrap().prefix(prefix))
    }

    fn etcdctl(place: &str, arguments: &[&str]) -> String {
        let output = etcd::etcdctl(&parse(place).0).unwrap().args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Deletes the oldest key of a mutex, as an operator would. Its lease stays.
    fn delete_key(hold: &LoseHold<'_>) -> bool {
        if hold.primitive != Primitive::Mutex {
            return false;
        }
        let prefix = format!("{}/", hold.physical);
        let keys = etcdctl(hold.place, &["get", "--prefix", &prefix, "--keys-only", "--sort-by=CREATE"]);
        keys.lines().next().is_some_and(|key| etcdctl(hold.place, &["del", key]).trim() == "1")
    }

    /// Waits until only records are left. The keys of killed processes end with their leases.
    fn assert_no_lock_keys(place: &str) {
        let (prefix, start) = (parse(place).1, Instant::now());
        let records = ["job", "election"].map(|kind| format!("{prefix}pilotman:{kind}:"));
        loop {
            let keys = etcdctl(place, &["get", "--prefix", &prefix, "--keys-only"]);
            let is_lock = |key: &&str| !key.is_empty() && !records.iter().any(|start| key.starts_with(start));
            let left = Vec::from_iter(keys.lines().filter(is_lock));
            if left.is_empty() {
                return;
            }
            assert!(start.elapsed() < wait::LIMIT, "left behind: {left:?}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn on(server: &'static str) -> UnderTest {
        UnderTest::new(server, connect)
            .each_case(move || {
                let ports: String = shared(server).unwrap().ports().iter().map(|port| format!("{port}-")).collect();
                (ports + &unique(), Box::new(()) as Box<dyn Any>)
            })
            .names(1000)
            .settle(Duration::from_millis(250))
            .lose(delete_key)
            .leak_check(assert_no_lock_keys)
    }

    pub(crate) fn all() -> Vec<UnderTest> {
        let member = (!is_skipped("etcd")).then(|| on("etcd"));
        let cluster = is_available("etcd-cluster").then(|| on("etcd-cluster").async_only().full_tier_only());
        member.into_iter().chain(cluster).collect()
    }
}

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    pilotman_conformance::main_all(suite::all())
}

/// The test kit starts etcd only on Linux.
#[cfg(not(target_os = "linux"))]
fn main() {}
