//! Tests which certificate authorities the command trusts.

use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::redis::Tls;

use crate::common::*;

#[test]
fn ca_file_replaces_the_authorities_of_the_system() {
    let server = Tls::start(&[]).unwrap();
    let scratch = Scratch::new();
    let unrelated = Certificates::make(&scratch.path("")).unwrap();
    let run = |url: &str| {
        let mut command = scratch.pilotman(&["run", "-n", "x", "true"]);
        command.env("PILOTMAN_BACKEND", with_option(url, "prefix=lock:&operation-timeout=20s&connect-timeout=20s"));
        command.env("SSL_CERT_FILE", &server.certificates.ca).env_remove("SSL_CERT_DIR").output().unwrap()
    };

    let by_system = run(&server.url());
    assert_eq!(code(&by_system), 0, "{by_system:?}");
    let by_file = run(&format!("{}?ca-file={}", server.url(), unrelated.ca.display()));
    assert!(code(&by_file) == 78 && err(&by_file).contains("certificate"), "{by_file:?}");
}
