//! Property tests: parsing addresses and durations never panics, and errors never reveal secrets.

use std::time::Duration;

use pilotman::{Locks, parse_duration, show_duration};
use proptest::prelude::*;

/// Percent-encodes every byte except letters and digits.
fn encoded(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]

    #[test]
    fn no_address_causes_a_panic(text in ".{0,60}") {
        let _ = Locks::open(&text);
    }

    #[test]
    fn url_errors_have_no_secrets(
        scheme in prop_oneof![
            Just("memory"), Just("file"), Just("S"), Just("redis"), Just("rediss"), Just("redis-sentinel"),
            Just("redis-cluster"), Just("redis+unix"), Just("redlock"), Just("redlocks"), Just("mongodb"),
            Just("mongodb+srv"), Just("etcd"), Just("etcds"),
        ],
        before in "[a-z0-9:@/?&=%.,#+\\[\\]-]{0,20}",
        option in prop_oneof![Just(""), Just("password="), Just("?password="), Just("?db="), Just("?password-file=/")],
        after in "[a-z0-9:@/?&=%.,#+\\[\\]-]{0,20}",
    ) {
        // QZXJ stands for a secret. No fixed message contains these letters, so they can only come from the URL.
        let url = format!("{scheme}://{before}{option}QZXJ{after}");
        if let Err(error) = Locks::open(&url) {
            prop_assert!(!format!("{error} {error:?}").contains("QZXJ"), "{error}");
        }
    }

    #[test]
    fn node_errors_have_no_secrets(
        scheme in prop_oneof![
            Just("redis://"), Just("rediss://"), Just("redis-sentinel://"), Just("redlock://"), Just("file://"), Just(""),
        ],
        before in "[a-z0-9:@/?=%.,\\[\\]-]{0,12}",
        option in prop_oneof![Just(":"), Just("password="), Just("?password="), Just("?node="), Just(",password=")],
        after in "[a-z0-9:@/?&=%.,-]{0,12}",
        encode in any::<bool>(),
    ) {
        let node = format!("{scheme}{before}{option}QZXJ{after}");
        let node = if encode { encoded(&node) } else { node };
        let url = format!("redlock://?node=h:1&node={node}");
        if let Err(error) = Locks::open(&url) {
            prop_assert!(!format!("{error} {error:?}").contains("QZXJ"), "{url}: {error}");
        }
    }

    /// The redlock backend accepts a URL for one of its nodes if and only if the Redis backend accepts that URL.
    #[cfg(feature = "redis")]
    #[test]
    fn node_url_means_the_same_as_a_redis_url(
        scheme in prop_oneof![Just("redis"), Just("rediss"), Just("redis-cluster")],
        password in "[ -~]{0,8}",
        host in "[a-z0-9.]{1,6}",
        port in 0..3_u16,
        db in prop_oneof![Just(""), Just("/0"), Just("/7"), Just("/x")],
        option in prop_oneof![Just(""), Just("?prefix=app:"), Just("?db=1"), Just("?wait-replicas=1"), Just("?x=1")],
    ) {
        let url = format!("{scheme}://:{}@{host}:{port}{db}{option}", encoded(&password));
        let alone = Locks::open(&url);
        let in_quorum = Locks::open(&format!("redlock://?node={}", encoded(&url)));
        prop_assert_eq!(alone.is_ok(), in_quorum.is_ok(), "{}: {:?} {:?}", url, alone.err(), in_quorum.err());
        if let (Ok(alone), Ok(in_quorum)) = (alone, in_quorum) {
            let key = |locks: Locks| locks.physical_name("a", pilotman::Primitive::Mutex).unwrap();
            prop_assert_eq!(key(alone), key(in_quorum));
        }
    }

    #[test]
    fn connection_string_errors_have_no_secrets(
        host in "[a-z0-9:.\\[\\]]{0,8}",
        options in prop::collection::vec(("(password|user|ssl|sslHost|name|defaultDatabase|connectTimeout|serviceName|[a-z]{0,3})?", "[ -~]{0,8}"), 0..4),
        secret_index in 0..4_usize,
    ) {
        let mut text = host;
        for (nth, (key, value)) in options.iter().enumerate() {
            let secret = if nth == secret_index { "QZXJ" } else { "" };
            text.push_str(&format!(",{key}={value}{secret}"));
        }
        if let Err(error) = Locks::open(&text) {
            prop_assert!(!format!("{error} {error:?}").contains("QZXJ"), "{error}");
        }
    }

    #[test]
    fn durations_round_trip(nanos in 0..1_000_000_000_000_000_u64) {
        let duration = Duration::from_nanos(nanos);
        let parsed = parse_duration(&show_duration(duration)).unwrap();
        // Parsing uses floating point, so allow for rounding.
        let difference = parsed.abs_diff(duration);
        prop_assert!(difference <= Duration::from_nanos(nanos / 1_000_000_000_000), "{duration:?} became {parsed:?}");
    }

    #[test]
    fn no_duration_causes_a_panic(text in ".{0,20}") {
        let _ = parse_duration(&text);
    }
}
