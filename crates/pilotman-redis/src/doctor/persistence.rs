//! Checks the persistence settings, and reports which locks would be lost if the server restarted.

use pilotman_core::backend::{Finding, Severity};

use super::server_info::ServerInfo;
use super::{Role, Setup, version};

/// The data that a restart loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestartLoss {
    Nothing,
    /// The writes of the last second or two, if the machine crashes. A crash of the process alone loses nothing.
    LastSecond,
    /// What the operating system hasn't written yet (`appendfsync no`).
    Unflushed,
    /// Recent writes, if the machine crashes during a snapshot or a rewrite of the append-only file.
    DuringRewrite,
    SinceSnapshot,
    Everything,
    /// The save points are unknown.
    SnapshotOrEverything,
}

pub(super) fn check(setup: Setup<'_>, server_info: &ServerInfo) -> Vec<Finding> {
    let Some(is_aof_enabled) = server_info.info("aof_enabled").map(|enabled| enabled != "0") else { return Vec::new() };
    let mut findings = vec![check_restart(setup, server_info, is_aof_enabled)];
    findings.extend(check_last_save(server_info, is_aof_enabled));
    findings
}

fn restart_loss(server_info: &ServerInfo, is_aof_enabled: bool) -> RestartLoss {
    match (is_aof_enabled, server_info.setting("appendfsync"), server_info.setting("save")) {
        (true, Some("no"), _) => RestartLoss::Unflushed,
        (true, ..) if server_info.setting("no-appendfsync-on-rewrite") == Some("yes") => RestartLoss::DuringRewrite,
        (true, Some("always"), _) => RestartLoss::Nothing,
        (true, ..) => RestartLoss::LastSecond,
        (false, _, Some("")) => RestartLoss::Everything,
        (false, _, Some(_)) => RestartLoss::SinceSnapshot,
        (false, _, None) => RestartLoss::SnapshotOrEverything,
    }
}

fn check_restart(setup: Setup<'_>, server_info: &ServerInfo, is_aof_enabled: bool) -> Finding {
    if setup.on_disk() {
        return if !is_aof_enabled {
            Finding::problem("persistence", "wait-on-disk needs an append-only file, and appendonly is off")
                .advice("set appendonly yes (CONFIG SET and redis.conf, or the parameters of a managed service)")
        } else if server_info.setting("appendfsync") == Some("no") {
            Finding::problem("persistence", "wait-on-disk has nothing to wait for, as appendfsync is no")
                .advice("set appendfsync everysec or always")
        } else if server_info.setting("no-appendfsync-on-rewrite") == Some("yes") {
            Finding::warning(
                "persistence",
                "during a snapshot or a rewrite nothing is synced to disk, so no lock is granted or renewed",
            )
            .advice("set no-appendfsync-on-rewrite no")
        } else {
            Finding::fine("persistence", "each lock is on disk before it counts (wait-on-disk)")
        };
    }
    let loss = restart_loss(server_info, is_aof_enabled);
    let message = match loss {
        RestartLoss::Nothing => {
            return Finding::fine("persistence", "a restart loses nothing: appendfsync is always");
        }
        RestartLoss::LastSecond => {
            "a crash of its machine loses the locks of the last second or two, unless appendfsync is always"
        }
        RestartLoss::Unflushed => {
            "a crash of its machine loses the locks that the system had not written yet, up to about half a minute \
             (appendfsync no)"
        }
        RestartLoss::DuringRewrite => "a crash of its machine during a snapshot or a rewrite loses recent locks",
        RestartLoss::SinceSnapshot => {
            "a restart loses the locks since the last snapshot (there is no append-only file)"
        }
        RestartLoss::Everything => "a restart loses all locks (nothing is written to disk)",
        RestartLoss::SnapshotOrEverything => {
            "a restart loses all locks, or those since the last snapshot (there is no append-only file)"
        }
    };
    match setup.role {
        // The quarantine lasts as long as any lock that the node may have lost.
        Role::QuorumMember => Finding::note("persistence", format!("{message}; the quorum still keeps them")),
        Role::MemberWithoutQuarantine => {
            let message = format!("{message}; this node has no quarantine, so it can then vote for a second holder");
            Finding::warning("persistence", message).advice("set appendonly yes and appendfsync always")
        }
        Role::Single => {
            let advice = match version::number(server_info) {
                _ if loss == RestartLoss::DuringRewrite => "set no-appendfsync-on-rewrite no and appendfsync always",
                _ if setup.spec.is_clustered() => {
                    "set appendonly yes and appendfsync always, or use a quorum of independent servers (redlock://)"
                }
                Some(version) if version >= version::WAITAOF_SINCE => {
                    "set appendonly yes and use wait-on-disk, or use a quorum of independent servers (redlock://)"
                }
                _ => {
                    "set appendonly yes and appendfsync always (or wait-on-disk, from Redis 7.2 on), or use a quorum \
                     of independent servers (redlock://)"
                }
            };
            Finding::warning("persistence", format!("{message}, and others can acquire them")).advice(advice)
        }
    }
}

/// Reports a failed write to disk, which can make the server refuse further writes.
fn check_last_save(server_info: &ServerInfo, is_aof_enabled: bool) -> Option<Finding> {
    let failed = |field: &str| server_info.info(field).is_some_and(|status| status != "ok");
    let can_block_writes =
        server_info.setting("save") != Some("") && server_info.setting("stop-writes-on-bgsave-error") != Some("no");
    let (severity, message) = match () {
        () if is_aof_enabled && failed("aof_last_write_status") => {
            (Severity::Problem, "the append-only file could not be written, so writes are refused (MISCONF)")
        }
        // Without save points, snapshots run only when a user or a replica asks, and a failure doesn't block writes.
        () if failed("rdb_last_bgsave_status") && can_block_writes => match server_info.setting("save") {
            Some(_) => (Severity::Problem, "the last snapshot failed, so writes are refused (MISCONF)"),
            None => (
                Severity::Warning,
                "the last snapshot failed, so writes are refused (MISCONF) unless stop-writes-on-bgsave-error is no, or \
                 there are no save points",
            ),
        },
        () if is_aof_enabled && failed("aof_last_bgrewrite_status") => {
            (Severity::Warning, "the append-only file could not be rewritten, and grows until the disk is full")
        }
        () => return None,
    };
    Some(Finding::new(severity, "saving", message).advice("check the server's log and its disk"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pilotman_core::backend::Severity::{Fine, Note, Problem, Warning};

    use super::*;
    use crate::options::RedisNode;

    const AOF_OFF: &str = "redis_version:7.2.4 aof_enabled:0";
    const AOF_ON: &str = "redis_version:7.2.4 aof_enabled:1";

    fn found(spec: &RedisNode, role: Role, info: &str, settings: &[(&str, &str)]) -> Vec<Finding> {
        check(Setup { spec, role }, &ServerInfo::from_parts(info, settings))
    }

    #[test]
    fn restart_loss_is_reported_with_its_severity() {
        let default_spec = RedisNode::endpoint("h").unwrap();
        for (info, settings, words) in [
            (AOF_OFF, &[("save", "")][..], "loses all locks (nothing"),
            (AOF_OFF, &[("save", "3600 1")], "since the last snapshot"),
            (AOF_OFF, &[], "all locks, or those since"),
            (AOF_ON, &[("appendfsync", "everysec")], "last second"),
            (AOF_ON, &[("appendfsync", "no")], "not written yet"),
            (AOF_ON, &[], "last second"),
        ] {
            for (role, severity) in [(Role::Single, Warning), (Role::QuorumMember, Note)] {
                let all = found(&default_spec, role, info, settings);
                assert_eq!((all.len(), all[0].about, all[0].severity), (1, "persistence", severity), "{all:?}");
                assert!(all[0].what.contains(words), "{all:?}");
                let advised = all[0].advice.as_ref().is_some_and(|advice| advice.contains("wait-on-disk"));
                assert_eq!(advised, role == Role::Single, "{all:?}");
            }
        }
        for role in [Role::Single, Role::QuorumMember] {
            assert_eq!(found(&default_spec, role, AOF_ON, &[("appendfsync", "always")])[0].severity, Fine);
        }
        assert_eq!(found(&default_spec, Role::Single, "redis_version:7.2.4", &[]), []);
    }

    #[test]
    fn wait_on_disk_needs_append_only_file() {
        let on_disk = RedisNode::endpoint("h").unwrap().wait_on_disk(0, Duration::from_secs(1));
        assert_eq!(found(&on_disk, Role::Single, AOF_ON, &[("appendfsync", "everysec")])[0].severity, Fine);
        for (info, setting) in [(AOF_OFF, ("save", "")), (AOF_ON, ("appendfsync", "no"))] {
            let all = found(&on_disk, Role::QuorumMember, info, &[setting]);
            assert_eq!(all[0].severity, Problem, "{all:?}");
        }
    }

    #[test]
    fn wait_on_disk_needs_syncs_during_a_rewrite() {
        let on_disk = RedisNode::endpoint("h").unwrap().wait_on_disk(0, Duration::from_secs(1));
        let settings = [("appendfsync", "always"), ("no-appendfsync-on-rewrite", "yes")];
        assert_eq!(found(&on_disk, Role::Single, AOF_ON, &settings)[0].severity, Warning);
    }

    #[test]
    fn failed_disk_write_is_a_problem() {
        let default_spec = RedisNode::endpoint("h").unwrap();
        let snapshot = format!("{AOF_OFF} rdb_last_bgsave_status:err");
        let save = ("save", "3600 1");
        for (info, settings, severity) in [
            (format!("{AOF_ON} aof_last_write_status:err"), &[][..], Some(Problem)),
            (snapshot.clone(), &[save], Some(Problem)),
            (snapshot.clone(), &[], Some(Warning)),
            (snapshot.clone(), &[save, ("stop-writes-on-bgsave-error", "no")], None),
            (snapshot, &[("save", "")], None),
            (format!("{AOF_ON} aof_last_bgrewrite_status:err"), &[], Some(Warning)),
            // The append-only file is off, so its last status doesn't matter.
            (format!("{AOF_OFF} aof_last_write_status:err rdb_last_bgsave_status:ok"), &[], None),
        ] {
            let all = found(&default_spec, Role::Single, &info, settings);
            let saving = all.iter().find(|found| found.about == "saving").map(|found| found.severity);
            assert_eq!(saving, severity, "{info}");
        }
    }
}
