//! Tests that quotes, whitespace and capitalization don't change the meaning of an address.

use pilotman::{ErrorKind, Locks};

#[test]
fn quotes_and_spaces_around_an_address_are_ignored() {
    for address in [
        "\"memory://\"",
        "'memory://'",
        " memory://\r\n",
        "\u{feff}memory://",
        "MEMORY://",
        "Memory://?hold-at-most=1h30m",
        "memory://?lease=10%20Seconds",
    ] {
        assert_eq!(Locks::open(address).map(|locks| locks.backend_kind()).unwrap(), "memory", "{address:?}");
    }
}

#[cfg(feature = "file")]
#[test]
fn file_url_without_a_path_is_refused() {
    for address in ["file://", "file://?names=strict", "file://localhost", "FILE://localhost?shared=true"] {
        let error = Locks::open(address).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{address}: {error}");
        assert!(error.to_string().contains("names no directory"), "{address}: {error}");
    }
}

#[cfg(feature = "redis")]
#[test]
fn schemes_and_option_values_are_case_insensitive() {
    for address in ["REDIS://h", "\"RediSS://h\"", "redis://h?names=DotNet&wait-on-disk=True", " h:1,password=x "] {
        assert_eq!(Locks::open(address).map(|locks| locks.backend_kind()).unwrap(), "redis", "{address:?}");
    }
    let node = "redlock://?node=%22REDIS%3A%2F%2Fa%22&node=%20redis://b&node=c:1";
    assert_eq!(Locks::open(node).unwrap().backend_kind(), "redlock");
}
