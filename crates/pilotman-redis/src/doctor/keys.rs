//! Checks whether lock names can collide with other data.

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use super::Setup;
use super::server_info::{ServerInfo, unless_refused};
use crate::node::ServerConnection;
use crate::values::number;

/// The number of our permanent keys: the token counter, the mark, and the membership record or the notes of mutexes.
const OWN_PERMANENT_KEYS: u64 = 3;

/// Returns how many further keys of ours have no expiry because the server can evict.
pub(super) async fn count_due(setup: Setup<'_>, connection: &ServerConnection) -> Result<u64> {
    if setup.spec.is_clustered() {
        return Ok(0);
    }
    let listed = unless_refused(connection.ask(&redis::Cmd::zcard(setup.spec.shared_key("due", 0))).await)?;
    // The list is a key too.
    Ok(listed.as_ref().and_then(number).filter(|count| *count > 0).map_or(0, |count| count + 1))
}

pub(super) fn check(setup: Setup<'_>, database: i64, server_info: &ServerInfo, due_keys: u64) -> Option<Finding> {
    // Skip clusters: each slot has its own permanent counter there, so the number of our keys is unknown.
    if setup.spec.key_format.to_string() != "{}" || setup.spec.is_clustered() {
        return None;
    }
    let database = server_info.info(&format!("db{database}"))?;
    let number = |name: &str| {
        let field = database.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        field.and_then(|digits| digits.parse::<u64>().ok())
    };
    let permanent_keys = number("keys")?.saturating_sub(number("expires")?).saturating_sub(due_keys);
    (permanent_keys > OWN_PERMANENT_KEYS).then(|| {
        Finding::warning(
            "keys",
            format!(
                "locks share the database with {permanent_keys} keys that don't expire: the names of those keys can't \
                 be locked"
            ),
        )
        .advice("give locks a prefix (prefix=app:), the same in all programs, or a database of their own")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Role;
    use crate::options::RedisNode;

    #[test]
    fn locks_among_other_data_should_have_a_prefix() {
        let unprefixed = RedisNode::endpoint("h").unwrap();
        let prefixed = unprefixed.clone().key_format("app:{}").unwrap();
        let database_3 = unprefixed.clone().database(3);
        let warns = |spec: &RedisNode, keyspace: &str| {
            check(
                Setup { spec, role: Role::Single },
                spec.database.unwrap_or(0),
                &ServerInfo::from_parts(keyspace, &[]),
                0,
            )
            .is_some()
        };
        assert!(warns(&unprefixed, "db0:keys=10,expires=2,avg_ttl=5"));
        assert!(!warns(&unprefixed, "db0:keys=10,expires=8,avg_ttl=5"));
        assert!(!warns(&prefixed, "db0:keys=10,expires=2"));
        assert!(!warns(&database_3, "db0:keys=10,expires=2") && warns(&database_3, "db3:keys=10,expires=2"));
        assert!(!warns(&unprefixed, "db0:odd") && !warns(&unprefixed, "role:master"));
    }
}
