//! Checks whether the server would evict or refuse locks when it runs out of memory.

use pilotman_core::backend::Finding;

use super::server_info::ServerInfo;
use crate::node::Policy;

/// The percentage of used memory that causes a warning.
const NEARLY_FULL_PERCENT: u64 = 90;

pub(super) fn check(server_info: &ServerInfo) -> Vec<Finding> {
    let (Some(limit), Some(policy)) = (server_info.number("maxmemory"), server_info.info("maxmemory_policy")) else {
        return Vec::new();
    };
    let mut findings = vec![eviction(limit, policy)];
    let uncounted = server_info.number("mem_not_counted_for_evict").unwrap_or(0);
    if limit > 0
        && let Some(used) = server_info.number("used_memory")
    {
        let refuses_when_full = match Policy::new("1", policy) {
            Policy::Nothing => true,
            Policy::Volatile => !server_info.has_expiring_keys(),
            _ => false,
        };
        findings.extend(memory_usage(limit, used.saturating_sub(uncounted), refuses_when_full));
    }
    findings
}

fn eviction(limit: u64, policy: &str) -> Finding {
    // What the policy would do with a limit.
    let harm = match Policy::new("1", policy) {
        Policy::Nothing => return Finding::fine("eviction", "no lock is evicted: maxmemory-policy is noeviction"),
        Policy::AnyKey => "any lock can be evicted, so locks and jobs are refused",
        Policy::Volatile => "a holder can be stopped, but nobody else gets its lock before then",
        Policy::Unknown => "locks are evicted, and others can acquire them",
        Policy::IdleKeys => "idle keys are evicted, so jobs with a record and detached locks are refused",
    };
    let message = match limit {
        0 => format!("maxmemory-policy is {policy}: once a maxmemory is set and used, {harm}"),
        _ => format!("maxmemory-policy is {policy}: when {} are used, {harm}", size(limit)),
    };
    let is_safe = limit == 0 || Policy::new("1", policy) == Policy::Volatile;
    let finding = if is_safe { Finding::note("eviction", message) } else { Finding::problem("eviction", message) };
    finding.advice(
        "set maxmemory-policy noeviction (CONFIG SET, or the parameters of a managed service), or give locks a server \
         of their own",
    )
}

/// Reports the used memory. `refuses_when_full` means that a full server refuses writes instead of evicting keys.
fn memory_usage(limit: u64, used: u64, refuses_when_full: bool) -> Option<Finding> {
    let percent = u128::from(used) * 100 / u128::from(limit);
    let message = format!("{} of the {} of maxmemory are used", size(used), size(limit));
    let advice = "raise maxmemory, or give locks a server of their own";
    match percent {
        _ if !refuses_when_full => Some(Finding::fine("memory", message)),
        100.. => Some(Finding::problem("memory", format!("{message}: locks are refused (OOM)")).advice(advice)),
        percent if percent >= u128::from(NEARLY_FULL_PERCENT) => Some(
            Finding::warning("memory", format!("{message}; once maxmemory is reached, locks are refused (OOM)"))
                .advice(advice),
        ),
        _ => Some(Finding::fine("memory", message)),
    }
}

/// Formats a number of bytes.
pub(super) fn size(bytes: u64) -> String {
    let units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes;
    let mut unit = 0;
    while value >= 10 * 1024 && unit + 1 < units.len() {
        value /= 1024;
        unit += 1;
    }
    format!("{value} {}", units[unit])
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{self, Fine, Note, Problem, Warning};

    use super::*;

    fn severities(info: &str) -> Vec<(&'static str, Severity)> {
        check(&ServerInfo::from_parts(info, &[])).iter().map(|found| (found.about, found.severity)).collect()
    }

    #[test]
    fn only_the_policies_that_evict_any_key_are_a_problem() {
        let policies =
            [("volatile-lru", Note), ("volatile-ttl", Note), ("allkeys-lru", Problem), ("allkeys-random", Problem)];
        for (policy, severity) in policies {
            let info = format!("maxmemory:1000 used_memory:1 maxmemory_policy:{policy}");
            assert_eq!(severities(&info), [("eviction", severity), ("memory", Fine)], "{policy}");
            let unlimited = format!("maxmemory:0 used_memory:1 maxmemory_policy:{policy}");
            assert_eq!(severities(&unlimited), [("eviction", Note)], "{policy}");
        }
        assert_eq!(severities("maxmemory:0 maxmemory_policy:noeviction used_memory:9"), [("eviction", Fine)]);
        assert_eq!(severities("used_memory:9"), []);
    }

    #[test]
    fn nearly_full_memory_is_reported() {
        for (used, severity) in [(899, Fine), (900, Warning), (999, Warning), (1000, Problem), (5000, Problem)] {
            let info = format!("maxmemory:1000 maxmemory_policy:noeviction used_memory:{used}");
            assert_eq!(severities(&info), [("eviction", Fine), ("memory", severity)], "{used}");
        }
        // Replication buffers don't count.
        let info = "maxmemory:1000 maxmemory_policy:noeviction used_memory:1500 mem_not_counted_for_evict:700";
        assert_eq!(severities(info), [("eviction", Fine), ("memory", Fine)]);
    }

    #[test]
    fn sizes_are_short() {
        assert_eq!(size(10), "10 bytes");
        assert_eq!(size(100 * 1024 * 1024), "100 MiB");
        assert_eq!(size(u64::MAX), "16777215 TiB");
    }
}
