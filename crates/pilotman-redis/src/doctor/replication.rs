//! Checks the number of replicas, their lag, and what a failover would lose.

use pilotman_core::backend::{Finding, Severity};

use super::server_info::ServerInfo;
use super::{Role, Setup, count, memory, version};
use crate::failure::code;
use crate::node::ServerConnection;

/// How long a replica may go without reporting its offset. A healthy one reports every second.
const SILENCE_LIMIT_SECONDS: u64 = 5;
const LARGE_LAG_BYTES: u64 = 1024 * 1024;

/// One replica, as its primary sees it.
#[derive(Debug, PartialEq, Eq)]
struct Replica {
    server: String,
    online: bool,
    /// Seconds since its last report.
    silent_seconds: u64,
    /// The estimated replication lag, in bytes.
    lag_bytes: u64,
}

pub(super) fn check(setup: Setup<'_>, server_info: &ServerInfo) -> Vec<Finding> {
    if server_info.info("role").is_none() {
        return Vec::new();
    }
    let replicas = replicas(server_info);
    // A silent replica stays `online` until `repl-timeout`, but acknowledges nothing.
    let counts = |replica: &&Replica| {
        replica.online && (setup.replicas() == 0 || replica.silent_seconds < SILENCE_LIMIT_SECONDS)
    };
    let online = replicas.iter().filter(counts).count();
    let mut findings = vec![check_replica_count(setup, online)];
    findings.extend(replicas.iter().filter_map(lagging));
    findings.extend(check_min_replicas(setup, server_info, online));
    findings
}

/// If the `min-replicas` finding is `Fine`, tests it with a write that changes nothing. The finding can be wrong:
/// `INFO` tells how many replicas are in sync, but only `CONFIG GET`, which can be refused, tells how many are
/// required.
pub(super) async fn verify_min_replicas(setup: Setup<'_>, connection: &ServerConnection, findings: &mut [Finding]) {
    let Some(finding) =
        findings.iter_mut().find(|found| (found.about, found.severity) == ("min-replicas", Severity::Fine))
    else {
        return;
    };
    // A cluster would redirect the write to another primary.
    if setup.spec.is_clustered() {
        return;
    }
    let mut write = redis::cmd("DEL");
    write.arg(format!("{}doctor", setup.spec.key_format.internal_prefix()));
    if connection.ask(&write).await.is_err_and(|error| code(&error) == Some("NOREPLICAS")) {
        *finding = Finding::problem("min-replicas", "too few replicas are in sync, so locks are refused (NOREPLICAS)")
            .advice("start the missing replicas");
    }
}

/// Returns host and port of each replica from the primary's `INFO`.
pub(super) fn addresses<'a>(info: impl Fn(&str) -> Option<&'a str>) -> Vec<(String, u16)> {
    let address = |text: &str| {
        let field = |name: &str| text.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        Some((field("ip")?.to_owned(), field("port")?.parse().ok()?))
    };
    (0..).map_while(|nth| info(&format!("slave{nth}"))).filter_map(address).collect()
}

fn replicas(server_info: &ServerInfo) -> Vec<Replica> {
    // A replica reports its offset once a second, so the latest writes say nothing about its lag. Leave out two
    // seconds of writes, because the rate varies.
    let kib_per_second = |field| server_info.info(field)?.split('.').next()?.parse::<u64>().ok();
    let rate = kib_per_second("instantaneous_input_kbps").max(kib_per_second("instantaneous_output_repl_kbps"));
    let unreported = rate.unwrap_or(0).saturating_mul(2 * 1024);
    let written = server_info.number("master_repl_offset").unwrap_or(0).saturating_sub(unreported);
    let parse = |text: &str| {
        let field = |name: &str| text.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let number = |name: &str| field(name).and_then(|digits| digits.parse::<u64>().ok());
        Some(Replica {
            server: format!("{}:{}", field("ip")?, field("port")?),
            online: field("state") == Some("online"),
            silent_seconds: number("lag").unwrap_or(0),
            lag_bytes: number("offset").map_or(0, |offset| written.saturating_sub(offset)),
        })
    };
    (0..).map_while(|nth| server_info.info(&format!("slave{nth}"))).filter_map(parse).collect()
}

/// Reports whether `wait-replicas` can be met, and what a failover loses.
fn check_replica_count(setup: Setup<'_>, online: usize) -> Finding {
    let wanted = usize::try_from(setup.replicas()).unwrap_or(usize::MAX);
    let online_text = count(online, "replica");
    if online < wanted {
        return Finding::problem(
            "replicas",
            format!(
                "each lock waits for {}, and {} connected and in sync: no lock can be acquired",
                count(wanted, "replica"),
                count_with_verb(online)
            ),
        )
        .advice("start the missing replicas, or lower wait-replicas");
    }
    if wanted > 0 {
        return match online - wanted {
            0 => Finding::note(
                "replicas",
                format!(
                    "each lock waits for {online_text}, with no spare: if any server fails, no lock can be acquired"
                ),
            )
            .advice("another replica keeps locks available, but a failover to it can lose them"),
            others => Finding::note(
                "replicas",
                format!(
                    "{online_text} are connected and each lock waits for {wanted}: a failover to {} can lose \
                     the most recent locks",
                    if others == 1 { "the other one".to_owned() } else { format!("one of the {others} others") }
                ),
            )
            .advice("if a lock must never have two holders, compare fencing tokens"),
        };
    }
    if online > 0 {
        let advice = if setup.spec.is_clustered() {
            "a cluster can't wait for replicas: compare fencing tokens, or use a quorum of independent servers"
        } else {
            "use wait-replicas, or a quorum of independent servers (redlock://)"
        };
        let message = format!(
            "{} connected, and no lock waits for them: a failover can lose the most recent locks",
            count_with_verb(online)
        );
        return match setup.role {
            Role::Single => Finding::note("replicas", message).advice(advice),
            Role::QuorumMember | Role::MemberWithoutQuarantine => {
                Finding::note("replicas", format!("{message} that this node granted"))
            }
        };
    }
    if setup.fails_over() {
        Finding::warning("replicas", "no replica is connected and in sync: when this server fails, nothing takes over")
            .advice("start a replica")
    } else {
        Finding::fine("replicas", "there are no replicas, and no failover that could lose locks")
    }
}

fn count_with_verb(number: usize) -> String {
    match number {
        0 => "none is".to_owned(),
        1 => "1 replica is".to_owned(),
        _ => format!("{number} replicas are"),
    }
}

fn lagging(replica: &Replica) -> Option<Finding> {
    let Replica { server, online, silent_seconds, lag_bytes } = replica;
    let message = match () {
        () if !online => format!("the replica {server} is connected, but not in sync yet"),
        () if *silent_seconds >= SILENCE_LIMIT_SECONDS => {
            format!("the replica {server} has been silent for {silent_seconds} s")
        }
        () if *lag_bytes >= LARGE_LAG_BYTES => format!("the replica {server} is {} behind", memory::size(*lag_bytes)),
        () => return None,
    };
    Some(Finding::warning("replica-lag", message).advice("a failover to it loses locks; check its log and the network"))
}

/// Checks `min-replicas-to-write`, which stops an isolated primary from granting locks.
fn check_min_replicas(setup: Setup<'_>, server_info: &ServerInfo, online: usize) -> Option<Finding> {
    // The server only reports this number if it requires replicas.
    let in_sync = server_info.number("min_slaves_good_slaves");
    let max_lag = server_info.setting("min-replicas-max-lag").unwrap_or("10");
    // A 0 in either setting disables both.
    let min = match max_lag {
        "0" => Some(0),
        _ => server_info.setting("min-replicas-to-write").and_then(|number| number.parse::<u64>().ok()),
    };
    if version::scripts_ignore_min_replicas(server_info) {
        // A user who has set it relies on it, unless locks wait for replicas anyway.
        let is_set = min.map_or(in_sync.is_some(), |min| min > 0);
        let severity = if is_set && setup.replicas() == 0 { Severity::Warning } else { Severity::Note };
        let message = "this version doesn't apply min-replicas-to-write to scripts, so that setting doesn't stop it \
                       from granting locks once it is cut off from its replicas";
        let advice = "use wait-replicas, or upgrade to Redis 6.0.17, 6.2.7 or 7";
        return (is_set || setup.fails_over() && online > 0)
            .then(|| Finding::new(severity, "min-replicas", message).advice(advice));
    }
    match (min, in_sync) {
        (Some(min @ 1..), Some(in_sync)) if in_sync < min => Some(
            Finding::problem(
                "min-replicas",
                format!("min-replicas-to-write is {min} and {in_sync} in sync, so locks are refused (NOREPLICAS)"),
            )
            .advice("start the missing replicas"),
        ),
        (Some(min @ 1..), _) => Some(Finding::fine(
            "min-replicas",
            format!(
                "once cut off from its replicas, it grants no locks after {max_lag} s (min-replicas-to-write {min})"
            ),
        )),
        (None, Some(0)) => Some(
            Finding::problem("min-replicas", "no replica is in sync, so locks are refused (NOREPLICAS)")
                .advice("start the missing replicas"),
        ),
        (None, Some(_)) => Some(Finding::fine("min-replicas", "once cut off from its replicas, it grants no locks")),
        (Some(0), _) if setup.fails_over() && online > 0 => Some(
            Finding::note(
                "min-replicas",
                "min-replicas-to-write or min-replicas-max-lag is 0: while another server takes over, this one, if cut off \
                 from it, keeps granting the same locks to the clients that reach it",
            )
            .advice(match online {
                // After a failover, the only replica would be a primary without replicas, and refuse all locks.
                1 => "add a second replica, then set min-replicas-to-write 1 and a short min-replicas-max-lag",
                _ => "set min-replicas-to-write 1 and a short min-replicas-max-lag",
            }),
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pilotman_core::backend::Severity::{self, Fine, Note, Problem, Warning};

    use super::*;
    use crate::options::RedisNode;

    const INFO_ONE_REPLICA: &str =
        "role:master master_repl_offset:1000 slave0:ip=10.0.0.2,port=6379,state=online,offset=990,lag=1";

    fn found(spec: &RedisNode, info: &str, settings: &[(&str, &str)]) -> Vec<(&'static str, Severity)> {
        let server_info = ServerInfo::from_parts(info, settings);
        check(Setup { spec, role: Role::Single }, &server_info)
            .iter()
            .map(|found| (found.about, found.severity))
            .collect()
    }

    #[test]
    fn wait_replicas_needs_enough_replicas() {
        let single = RedisNode::endpoint("h").unwrap();
        let list = RedisNode::endpoints(["h", "i"]).unwrap();
        let waits = |replicas| single.clone().wait_replicas(replicas, Duration::from_secs(1));
        let two = format!("{INFO_ONE_REPLICA} slave1:ip=10.0.0.3,port=6379,state=online,offset=1000,lag=0");
        assert_eq!(found(&single, "role:master", &[]), [("replicas", Fine)]);
        assert_eq!(found(&list, "role:master", &[]), [("replicas", Warning)]);
        assert_eq!(found(&single, INFO_ONE_REPLICA, &[]), [("replicas", Note)]);
        assert_eq!(found(&waits(1), "role:master", &[]), [("replicas", Problem)]);
        assert_eq!(found(&waits(2), INFO_ONE_REPLICA, &[]), [("replicas", Problem)]);
        assert_eq!(found(&waits(1), INFO_ONE_REPLICA, &[]), [("replicas", Note)]);
        assert_eq!(found(&waits(1), &two, &[]), [("replicas", Note)]);
        assert_eq!(found(&waits(2), &two, &[]), [("replicas", Note)]);
        assert_eq!(found(&single, "redis_version:7.0.0", &[]), []);
    }

    #[test]
    fn a_silent_replica_does_not_count_for_wait_replicas() {
        let waits = RedisNode::endpoint("h").unwrap().wait_replicas(1, Duration::from_secs(1));
        let silent = INFO_ONE_REPLICA.replace("lag=1", "lag=6");
        assert_eq!(found(&waits, &silent, &[]), [("replicas", Problem), ("replica-lag", Warning)]);
    }

    #[test]
    fn a_replica_that_lags_is_named() {
        let single = RedisNode::endpoint("h").unwrap();
        for (slave, lags) in [
            ("state=online,offset=1,lag=1", false),
            ("state=online,offset=1,lag=5", true),
            ("state=wait_bgsave,offset=0,lag=0", true),
        ] {
            let info = format!("role:master master_repl_offset:9 slave0:ip=10.0.0.2,port=1,{slave}");
            assert_eq!(found(&single, &info, &[]).contains(&("replica-lag", Warning)), lags, "{slave}");
        }
        let far = "role:master master_repl_offset:9000000 slave0:ip=::1,port=1,state=online,offset=1,lag=0";
        assert!(found(&single, far, &[]).contains(&("replica-lag", Warning)));
        assert_eq!(replicas(&ServerInfo::from_parts(far, &[]))[0].server, "::1:1");
        assert_eq!(replicas(&ServerInfo::from_parts("slave0:unexpected_reply", &[])), []);
    }

    #[test]
    fn writes_since_the_last_report_are_no_lag() {
        let single = RedisNode::endpoint("h").unwrap();
        for (rate, lags) in [("9000.25", false), ("900.25", true)] {
            let info = format!("{INFO_ONE_REPLICA} master_repl_offset:9000000 instantaneous_input_kbps:{rate}");
            assert_eq!(found(&single, &info, &[]).contains(&("replica-lag", Warning)), lags, "{rate}");
        }
    }

    #[test]
    fn advice_for_min_replicas_includes_a_second_replica() {
        let spec = RedisNode::endpoints(["h", "i"]).unwrap();
        let server_info = ServerInfo::from_parts("", &[("min-replicas-to-write", "0")]);
        for (online, needs_another) in [(1, true), (2, false)] {
            let finding = check_min_replicas(Setup { spec: &spec, role: Role::Single }, &server_info, online).unwrap();
            assert_eq!(finding.advice.unwrap().contains("second replica"), needs_another);
        }
    }

    #[test]
    fn min_replicas_settings_are_checked() {
        let list = RedisNode::endpoints(["h", "i"]).unwrap();
        let setting = |number| [("min-replicas-to-write", number)];
        assert!(found(&list, INFO_ONE_REPLICA, &setting("0")).contains(&("min-replicas", Note)));
        assert!(found(&list, INFO_ONE_REPLICA, &setting("1")).contains(&("min-replicas", Fine)));
        let disabled = [("min-replicas-to-write", "1"), ("min-replicas-max-lag", "0")];
        assert!(found(&list, INFO_ONE_REPLICA, &disabled).contains(&("min-replicas", Note)));
        let none = "role:master min_slaves_good_slaves:0";
        assert!(found(&list, none, &setting("1")).contains(&("min-replicas", Problem)));
        assert!(
            found(&list, &format!("{INFO_ONE_REPLICA} min_slaves_good_slaves:1"), &[])
                .contains(&("min-replicas", Fine))
        );
        assert_eq!(found(&RedisNode::endpoint("h").unwrap(), "role:master", &setting("0")), [("replicas", Fine)]);
    }
}
