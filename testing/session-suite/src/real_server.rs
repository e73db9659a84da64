//! Points a conformance suite at a server that the user provides, for the backends whose tests otherwise use a
//! stand-in.

use std::any::Any;
use std::env::{self, VarError};
use std::net::Ipv4Addr;
use std::process::{self, Command, ExitCode, Output};

use pilotman_core::backend::{Backend, Severity};
use pilotman_core::{Locks, blocking};
use pilotman_testkit::{harness, unique};
use tokio::net::TcpSocket;

const CHILD_VARIABLE: &str = "PILOTMAN_TEST_RUN_SUITE";

/// Returns the URL in `variable`, if that is set.
///
/// # Panics
///
/// If it is empty, as after a misspelt secret in CI, or not Unicode. The stand-in must not pass in the server's place.
pub fn url(variable: &str) -> Option<String> {
    match env::var(variable) {
        Ok(url) if !url.is_empty() => Some(url),
        Err(VarError::NotPresent) => None,
        _ => panic!("{variable} contains no URL: set one, or unset it to test the stand-in"),
    }
}

/// Prints the server's version, and returns a new namespace for the run, as `UnderTest::set_up` expects.
///
/// # Panics
///
/// If the server can't be used, or doesn't tell its version.
pub fn set_up<B: Backend>(variable: &str, connect: impl Fn(&str) -> B) -> (String, Box<dyn Any>) {
    let namespace = unique();
    let locks = blocking::Locks::from(Locks::new(connect(&namespace)));
    let findings = locks.diagnose().unwrap_or_else(|error| panic!("can't use the server in {variable}: {error}"));
    locks.close();
    let version = findings.iter().find(|finding| finding.about == "version").expect("`doctor` checks the version");
    assert!(version.severity == Severity::Fine, "can't identify the server in {variable}: {}", version.what);
    println!("testing the server in {variable}: {}", version.what);
    (namespace, Box::new(()))
}

/// A conformance suite that takes a server's URL from the environment.
///
/// Each method takes the full name of the calling test, and runs that test again in a child process, where it calls
/// `main`. The name matches no conformance case, so the suite only sets itself up.
#[derive(Debug)]
pub struct Suite {
    /// The suite's `main`.
    pub main: fn() -> ExitCode,
    /// The variable for the URL.
    pub variable: &'static str,
    /// Returns the URL of a server on this loopback port.
    pub url: fn(u16) -> String,
}

impl Suite {
    /// Checks that the suite fails if nothing listens at the URL.
    pub fn assert_closed_port_fails(&self, test: &str) {
        // A socket that is bound but doesn't listen keeps the servers of other tests off the port.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let output = self.run(test, socket.local_addr().unwrap().port());
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("can't use the server in"), "{output:?}");
    }

    /// Checks that the suite prints the version of the server on `port`.
    pub fn assert_version_is_printed(&self, test: &str, port: u16, version: &str) {
        let output = self.run(test, port);
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(version), "{output:?}");
    }

    fn run(&self, test: &str, port: u16) -> Output {
        if env::var_os(CHILD_VARIABLE).is_some() {
            assert_eq!((self.main)(), ExitCode::SUCCESS);
            process::exit(0);
        }
        let mut child = Command::new(env::current_exe().unwrap());
        // The suite reads these arguments too, and `--include-ignored` would select another tier than the default.
        child.args(harness::only(test).into_iter().filter(|argument| *argument != "--include-ignored"));
        child.env(CHILD_VARIABLE, "1").env(self.variable, (self.url)(port));
        child.output().unwrap()
    }
}
