//! What each backend could do, it still can.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

use crate::command::Scratch;
use crate::schema;

/// What each backend of the release was able to do.
static CLAIMS: LazyLock<BTreeMap<String, Value>> =
    LazyLock::new(|| serde_json::from_str(include_str!("documented/claims.json")).unwrap());

/// Not among the default features.
const OPTIONAL: [&str; 2] = ["mongodb", "oracle"];

/// The backends that the program under test says it has, by kind.
static BACKENDS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let printed = Scratch::new().run(&["backends", "--json"]).expect(0);
    let all = schema::document("array of backend", &printed);
    let kind = |backend: &Value| backend["kind"].as_str().unwrap().to_owned();
    all.as_array().unwrap().iter().map(|backend| (kind(backend), backend.clone())).collect()
});

/// The backends that the program must have: those of the default features, unless the tester names others.
fn required() -> Vec<String> {
    match std::env::var("PILOTMAN_COMMAND_BACKENDS") {
        Ok(named) => named.split(',').map(str::to_owned).collect(),
        Err(_) => CLAIMS.keys().filter(|kind| !OPTIONAL.contains(&kind.as_str())).cloned().collect(),
    }
}

fn is_built(kind: &str) -> bool {
    BACKENDS.get(kind).is_some_and(|backend| backend["built"] == true)
}

/// The backends of the release that are tested: those that must be there, and those that are.
pub fn tested() -> Vec<&'static str> {
    let required = required();
    CLAIMS.keys().filter(|kind| required.contains(kind) || is_built(kind)).map(String::as_str).collect()
}

/// The backend that an address belongs to.
pub fn kind_of(address: &str) -> &'static str {
    // A connection string has no scheme.
    let Some((scheme, _)) = address.split_once("://").filter(|(scheme, _)| !scheme.contains([':', ','])) else {
        return "redis";
    };
    let has = |claims: &Value| claims["schemes"].as_array().unwrap().iter().any(|known| known == scheme);
    let found = CLAIMS.iter().find(|(_, claims)| has(claims));
    found.unwrap_or_else(|| panic!("{scheme} is no scheme of the release")).0
}

#[test]
fn the_default_backends_are_built() {
    for kind in required() {
        assert!(CLAIMS.contains_key(&kind), "the release has no backend {kind:?}");
        assert!(is_built(&kind), "{kind} is missing from {:?}", BACKENDS.keys());
    }
    for kind in CLAIMS.keys() {
        assert!(BACKENDS.contains_key(kind), "{kind} is not listed, not even as one that was not built");
    }
}

#[test]
fn backends_keep_their_schemes() {
    for (kind, claims) in CLAIMS.iter() {
        let schemes = BACKENDS[kind]["schemes"].as_array().unwrap();
        for scheme in claims["schemes"].as_array().unwrap() {
            assert!(schemes.contains(scheme), "{kind} has lost the scheme {scheme}");
        }
    }
}

#[test]
fn backends_keep_their_capabilities() {
    for kind in tested() {
        let (claims, now) = (&CLAIMS[kind], &BACKENDS[kind]["capabilities"]);
        for capability in claims["can"].as_array().unwrap() {
            assert_eq!(now[capability.as_str().unwrap()], true, "{kind} has lost {capability}");
        }
        let rank = |fencing: &Value| ["never", "on request", "always"].iter().position(|word| fencing == word);
        assert!(rank(&now["fencing"]).unwrap() >= rank(&claims["fencing"]).unwrap(), "{kind}: {}", now["fencing"]);
        if let Some(bounds) = claims["lease_ms"].as_array() {
            let (min, max) = (now["lease_ms"]["min"].as_f64().unwrap(), now["lease_ms"]["max"].as_f64().unwrap());
            assert!(min <= bounds[0].as_f64().unwrap(), "{kind} refuses leases that it took: below {min} ms");
            assert!(max >= bounds[1].as_f64().unwrap(), "{kind} refuses leases that it took: above {max} ms");
        }
    }
}
