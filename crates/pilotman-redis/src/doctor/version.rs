//! Checks that the server's version supports the configured features.

use pilotman_core::backend::Finding;

use super::Setup;
use super::server_info::ServerInfo;

/// The oldest version with all commands that locks need.
const OLDEST_SUPPORTED: (u32, u32) = (6, 0);
/// The first version with sharded channels.
const SHARDED_CHANNELS_SINCE: (u32, u32) = (7, 0);
/// The first version with `WAITAOF`.
pub(super) const WAITAOF_SINCE: (u32, u32) = (7, 2);

/// Returns the product and its version for display, such as `Valkey 8.1.1`.
pub(super) fn display_name(server_info: &ServerInfo) -> Option<String> {
    match server_info.info("valkey_version") {
        Some(version) => Some(format!("Valkey {version}")),
        None => server_info.info("redis_version").map(|version| format!("Redis {version}")),
    }
}

/// Returns the Redis version. For a product such as Valkey, that is the Redis version it is compatible with.
pub(super) fn number(server_info: &ServerInfo) -> Option<(u32, u32)> {
    let mut parts = server_info.info("redis_version")?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// Returns whether the server lets scripts write although it has fewer replicas than `min-replicas-to-write`.
pub(super) fn scripts_ignore_min_replicas(server_info: &ServerInfo) -> bool {
    let patch = || server_info.info("redis_version")?.split('.').nth(2)?.parse::<u32>().ok();
    matches!(number(server_info).zip(patch()), Some(((6, 0), ..17) | ((6, 2), ..7)))
}

pub(super) fn check(setup: Setup<'_>, server_info: &ServerInfo) -> Option<Finding> {
    let number = number(server_info)?;
    let shown = display_name(server_info)?;
    let requirements = [
        (true, OLDEST_SUPPORTED, "locks"),
        (setup.spec.is_clustered(), SHARDED_CHANNELS_SINCE, "sharded channels, which notify waiters in a cluster"),
        (setup.on_disk(), WAITAOF_SINCE, "WAITAOF, which wait-on-disk uses"),
    ];
    let missing: Vec<String> = requirements
        .iter()
        .filter(|(used, min_version, _)| *used && number < *min_version)
        .map(|(_, (major, minor), feature)| format!("{major}.{minor} for {feature}"))
        .collect();
    Some(if missing.is_empty() {
        let fine = || Finding::fine("version", format!("{shown} supports all configured features"));
        weaker_product(server_info).unwrap_or_else(fine)
    } else {
        Finding::problem("version", format!("{shown} is too old: you need {}", missing.join(", and ")))
            .advice("upgrade the server, or turn these features off")
    })
}

/// Warns of a server that reports a Redis version, but promises less than Redis.
fn weaker_product(server_info: &ServerInfo) -> Option<Finding> {
    let products = [
        (
            "garnet_version",
            "Garnet is untested, and can give two holders unless its scripts are atomic",
            "check that it runs with --lua-transaction-mode",
        ),
        (
            "upstash_version",
            "Upstash is untested, and can give two holders: in a network partition, both sides may accept writes",
            "use another server where a second holder would do harm",
        ),
    ];
    let (_, message, advice) = products.into_iter().find(|(field, ..)| server_info.info(field).is_some())?;
    Some(Finding::warning("version", message).advice(advice))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pilotman_core::backend::Severity;

    use super::*;
    use crate::doctor::Role;
    use crate::options::RedisNode;

    #[test]
    fn scripts_obey_min_replicas_from_two_patch_releases_on() {
        for (version, ignore) in
            [("6.0.16", true), ("6.0.17", false), ("6.2.6", true), ("6.2.7", false), ("7.0.0", false)]
        {
            let server_info = ServerInfo::from_parts(&format!("redis_version:{version}"), &[]);
            assert_eq!(scripts_ignore_min_replicas(&server_info), ignore, "{version}");
        }
    }

    #[test]
    fn garnet_and_upstash_get_a_warning() {
        let spec = &RedisNode::endpoint("h").unwrap();
        for (field, product) in [("garnet_version", "Garnet"), ("upstash_version", "Upstash")] {
            let server_info = ServerInfo::from_parts(&format!("redis_version:7.2.5 {field}:1.0.0"), &[]);
            let finding = check(Setup { spec, role: Role::Single }, &server_info).unwrap();
            assert_eq!(finding.severity, Severity::Warning, "{finding}");
            assert!(finding.what.contains(product), "{finding}");
        }
    }

    #[test]
    fn version_must_support_the_configured_features() {
        let single = RedisNode::endpoint("h").unwrap();
        let on_disk = single.clone().wait_on_disk(0, Duration::from_secs(1));
        let cluster = RedisNode::cluster(["h"]).unwrap();
        for (spec, version, too_old) in [
            (&single, "5.0.14", true),
            (&single, "6.0.0", false),
            (&on_disk, "7.0.15", true),
            (&on_disk, "7.2.4", false),
            (&on_disk, "10.0.0", false),
            (&cluster, "6.2.7", true),
            (&cluster, "7.0.0", false),
        ] {
            let server_info = ServerInfo::from_parts(&format!("redis_version:{version}"), &[]);
            let finding = check(Setup { spec, role: Role::Single }, &server_info).unwrap();
            let expected = if too_old { Severity::Problem } else { Severity::Fine };
            assert_eq!(finding.severity, expected, "{finding}");
            assert!(finding.what.contains(version), "{finding}");
        }
        let valkey = ServerInfo::from_parts("redis_version:7.2.4 valkey_version:8.1.1", &[]);
        assert_eq!((display_name(&valkey).as_deref(), number(&valkey)), (Some("Valkey 8.1.1"), Some((7, 2))));
        for malformed in ["redis_version:x", "redis_version:7", "a:b"] {
            assert_eq!(number(&ServerInfo::from_parts(malformed, &[])), None);
        }
    }
}
