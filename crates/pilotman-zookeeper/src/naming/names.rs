//! Maps lock names to node names.
//!
//! The .NET rule for names comes from [DistributedLock's source].
//!
//! [DistributedLock's source]: https://github.com/madelson/DistributedLock/blob/2.8.1/src/DistributedLock.ZooKeeper/ZooKeeperPath.cs

use base64::prelude::{BASE64_STANDARD, Engine};
use pilotman_core::{Error, NameRule, Result};
use sha2::{Digest, Sha512};

use crate::naming::path;

/// The length in bytes above which the strict rule hashes every name.
const MAX_UNHASHED_LEN: usize = 200;
/// The prefix of names that the strict rule has hashed.
const HASH_PREFIX: &str = "h~";

/// Returns the name of the lock's node in this directory.
pub(crate) fn node_name(name: &str, directory: &str, rule: NameRule) -> Result<String> {
    match rule {
        NameRule::Strict => Ok(strict(name)),
        NameRule::Exact => {
            if sanitize(name, directory == "/") == name {
                Ok(name.to_owned())
            } else {
                Err(Error::invalid_name("the name is not valid for a ZooKeeper node")
                    .with_advice("use names=dotnet or names=strict"))
            }
        }
        _ => Ok(dotnet(name, directory == "/")),
    }
}

/// Checks that a physical name is a path, and returns it.
pub(crate) fn physical(path: &str) -> Result<String> {
    let bad = |why| Error::invalid_name(format!("the physical name is the path of a node, and {why}"));
    match path::check(path) {
        Err(why) => Err(bad(why).with_advice("write the whole path, such as /app/locks/import")),
        Ok(()) if path == "/" => Err(bad("must not be the root")),
        Ok(()) => Ok(path.to_owned()),
    }
}

/// Maps a name as the .NET library does. Valid names are unchanged; others are sanitized, and a hash is appended.
fn dotnet(name: &str, is_in_root: bool) -> String {
    let converted = sanitize(name, is_in_root);
    if converted == name {
        return converted;
    }
    format!("{converted}{}", BASE64_STANDARD.encode(Sha512::digest(name.as_bytes())).replace('/', "_"))
}

fn sanitize(name: &str, is_in_root: bool) -> String {
    match name {
        "" => "EMPTY".to_owned(),
        "." | ".." => format!("{name}_"),
        "zookeeper" if is_in_root => format!("{name}_"),
        _ => {
            let replace_invalid =
                |unit: u16| if unit == u16::from(b'/') || path::is_refused(unit) { u16::from(b'_') } else { unit };
            // `replace_invalid` replaces all surrogates, so `from_utf16_lossy` loses nothing.
            String::from_utf16_lossy(&name.encode_utf16().map(replace_invalid).collect::<Vec<_>>())
        }
    }
}

/// Maps a name without collisions. A short name that contains only safe characters is unchanged, unless it is reserved
/// or starts with [`HASH_PREFIX`]. All other names are hashed.
fn strict(name: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_.:@+=".contains(c);
    let is_reserved = matches!(name, "" | "." | ".." | "zookeeper") || name.starts_with(HASH_PREFIX);
    if name.len() <= MAX_UNHASHED_LEN && !is_reserved && name.chars().all(is_safe) {
        return name.to_owned();
    }
    let hash = hex::encode(Sha512::digest(name.as_bytes()));
    format!("{HASH_PREFIX}{hash}")
}

/// Returns the name of a lock that maps to this node name, or `None` if `rule` would change or reject the node name.
pub(crate) fn lock_name(node: &str, directory: &str, rule: NameRule) -> Option<String> {
    // A node name that the strict rule produced by hashing yields `None`: it starts with `HASH_PREFIX`, so the rule
    // would hash it again.
    node_name(node, directory, rule).ok().filter(|mapped| mapped == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn names_are_mapped_as_the_dotnet_library_maps_them() {
        for (directory, name, node) in [
            ("/", "abc", "abc"),
            ("/xyz/foo", "bar", "bar"),
            ("/", "...", "..."),
            ("/", "", "EMPTYz4PhNX7vuL3xVChQ1m2AB9Yg5AULVxXcg_SpIdNs6c5H0NE8XYXysP+DGNKHfuwvY7kxvUdBeoGlODJ6+SfaPg=="),
            ("/", "/", "_XIbwNE7SSUJciq0_Jytyos4P84h5HzFJfq8lf6cmKUh_qv1_0n6w3WNV1VCeLz+vdnEQFc2SB9JI1VD96hUnTw=="),
            ("/", "a/", "a__H_H9kmjf3WHGaL30_9h_RNn+GipsxwkovtbOR9nXFUa9lT++YHfmM7FomA2RoilE23u5yCsImr8ImvgukZ3lQ=="),
            ("/bar", "\0", "_uCRNAomB1pOve0Vq+O+kytY9KC4Z_xSULCRuUNk1HSJwSoAqccNYC2Nw3kzrKTwySoQjNCVX1OXDhDjw42kQ7g=="),
            ("/a.a", ".", "._C2EkHXwXvLsbrucJTRS3xFHv7Mf_y9klmKDxPTE8yevCoH5h8Ae69Y+_lP+ahpW91crnzgO78elOk2E6APJfIQ=="),
            (
                "/b..b/a",
                "..",
                ".._Rh_NqllQfVidZsBWJatUTHt1u_RuBCeYLhNba59jtMe0u1rD7QNtp2QKxdN3Ohz1E1VnJ_yfFMevOUWeSrtxxw==",
            ),
            (
                "/a/b",
                "/..",
                "_..p0p_PzMVsjkHpwCrL63ktSqk0bLNJX9_X+7BtDMfHWr5usgqZ3n5VVI3FSGJ0YPNrps_Pf7f9yxeCzz+AiD0sw==",
            ),
            (
                "/",
                "zookeeper",
                "zookeeper_yX0zkYBzsEZ1VDADNUx54LUSt9VL9M9lOPoez38tnk4FrBtllVz+ksFllir7N2yla_wy22pIOnbpcfRkcVXBag==",
            ),
            ("/", "zooKeeper", "zooKeeper"),
            ("/a", "zookeeper", "zookeeper"),
            (
                "/",
                "\u{0}\u{7f}\u{f8ff}\u{ffff}",
                "____7A++E8vPxbYKJmhCX1bUTCwjqJqW1POHfCeBk62R9hqB0Fd_uTUBIpv9mssG7K68FHZ_7wJ70UNRKsVH8CrngA==",
            ),
        ] {
            assert_eq!(node_name(name, directory, NameRule::DotNet).unwrap(), node, "{directory} {name:?}");
        }
    }

    #[test]
    fn strict_names_are_plain_or_hashed() {
        assert_eq!(strict("invoice:42"), "invoice:42");
        for name in ["", ".", "..", "zookeeper", "a/b", "ä", "h~0", &"x".repeat(201)] {
            let node = strict(name);
            assert!(node.starts_with(HASH_PREFIX) && node.len() == HASH_PREFIX.len() + 128, "{name}: {node}");
        }
        assert_eq!(lock_name("invoice:42", "/", NameRule::Strict).as_deref(), Some("invoice:42"));
        assert_eq!(lock_name(&strict("a/b"), "/", NameRule::Strict), None);
    }

    #[test]
    fn exact_names_are_unchanged_or_refused() {
        assert_eq!(node_name("a b", "/", NameRule::Exact).unwrap(), "a b");
        assert_eq!(node_name("zookeeper", "/x", NameRule::Exact).unwrap(), "zookeeper");
        for bad in ["", ".", "..", "a/b", "a\0", "zookeeper"] {
            assert!(node_name(bad, "/", NameRule::Exact).is_err(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn every_name_maps_to_a_valid_path(name in any::<String>(), is_in_root in any::<bool>()) {
            let directory = if is_in_root { "/" } else { "/a" };
            for rule in [NameRule::DotNet, NameRule::Strict] {
                let path = path::child(directory, &node_name(&name, directory, rule).unwrap());
                prop_assert!(path::check(&path).is_ok(), "{path:?}");
                prop_assert_eq!(path::parent(&path), Some(directory));
            }
        }
    }
}
