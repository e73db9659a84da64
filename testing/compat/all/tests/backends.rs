//! A program for 0.1.2 that builds its own table of URL schemes from `backends()`.

use std::collections::BTreeMap;

use pilotman::backends;

#[test]
fn every_example_begins_with_a_scheme_of_its_own_backend() {
    let mut kinds = BTreeMap::new();
    for info in backends() {
        assert!(info.example_url.starts_with(&format!("{}://", info.schemes[0])), "{}", info.example_url);
        for scheme in info.schemes {
            assert_eq!(kinds.insert(*scheme, info.kind), None, "two backends have {scheme}://");
        }
    }
}
