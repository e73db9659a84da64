//! Runs the conformance suite on kube-apiserver.

use std::any::Any;
use std::time::Duration;

use pilotman_conformance::UnderTest;
use pilotman_kubernetes::Kubernetes;
use pilotman_testkit::servers::kubernetes::Cluster;
use pilotman_testkit::servers::{is_skipped, shared};

fn main() -> std::process::ExitCode {
    // A place is `NAMESPACE KUBECONFIG`. For a listing it is one word, and the backend is never used.
    let connect = |place: &str| {
        let (namespace, kubeconfig) = place.split_once(' ').unwrap_or((place, "unused"));
        Kubernetes::new().namespace(namespace).kubeconfig(kubeconfig).into_backend().unwrap()
    };
    let under_test = UnderTest::new("kubernetes", connect)
        .each_case(|| {
            let cluster = Cluster::of(&shared("kubernetes").unwrap()).unwrap();
            let place = format!("{} {}", cluster.create_namespace().unwrap(), cluster.kubeconfig().display());
            (place, Box::new(()) as Box<dyn Any>)
        })
        .short_lease(Duration::from_secs(3))
        .names(100)
        .waiters(200)
        .settle(Duration::from_millis(400));
    let status = pilotman_conformance::main_all((!is_skipped("kubernetes")).then_some(under_test));
    assert!(rustls::crypto::CryptoProvider::get_default().is_none(), "the backend installed a process-wide provider");
    status
}
