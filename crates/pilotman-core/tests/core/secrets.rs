//! Tests that an error shows no credential, wherever a backend or its driver has put one.

use std::fmt;

use pilotman_core::Error;
use pilotman_core::backend::BackendError;

/// The error of a driver.
#[derive(Default)]
struct Foreign {
    display: &'static str,
    debug: &'static str,
    cause: Option<Box<Self>>,
}

impl fmt::Display for Foreign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.display)
    }
}

impl fmt::Debug for Foreign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.debug)
    }
}

impl std::error::Error for Foreign {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.as_deref().map(|cause| cause as _)
    }
}

/// Checks all that a program can print of an error and its causes.
#[track_caller]
fn assert_hidden(error: &(dyn std::error::Error + 'static)) {
    for cause in std::iter::successors(Some(error), |cause| cause.source()) {
        let text = format!("{cause} {cause:?}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn credential_in_the_debug_output_of_a_cause_is_hidden() {
    for debug in [
        r#"Request { url: "https://me:hunter2@proxy.test/" }"#,
        r#"Url { scheme: "https", username: "me", password: Some("hunter2") }"#,
    ] {
        assert_hidden(&Error::unavailable("failed").with_source(Foreign { debug, ..Foreign::default() }));
    }
}

#[test]
fn credential_in_the_cause_of_a_cause_is_hidden() {
    let inner = Foreign { display: "can't use https://me:hunter2@proxy.test/", ..Foreign::default() };
    assert_hidden(
        &Error::unavailable("failed").with_source(Foreign { cause: Some(inner.into()), ..Foreign::default() }),
    );
}

#[test]
fn each_secret_parameter_of_a_url_is_hidden() {
    for name in ["X-Amz-Credential", "X-Amz-Signature", "X-Amz-Security-Token", "api-key", "client_secret", "sig"] {
        assert_hidden(&Error::unavailable(format!("no answer from https://store.test/a?v=1&{name}=hunter2")));
    }
}

#[test]
fn credential_in_the_name_of_a_node_is_hidden() {
    assert_hidden(&Error::unavailable("failed").with_part("redis://me:hunter2@node.test"));
}
