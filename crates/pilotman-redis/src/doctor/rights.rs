//! Checks that the Redis user has the ACL permissions that locks need.
//!
//! On Redis 7, a script can query the permissions. On older servers, each command is tried in a harmless form on a
//! nonexistent key.

use pilotman_core::Result;
use pilotman_core::backend::{Finding, Severity};
use redis::{Cmd, RedisError, Value};

use crate::failure::{SCRIPT_ADVICE, code, failed, is_database_denied};
use crate::keys::escape_glob;
use crate::node::Primary;
use crate::options::RedisNode;

/// Placeholders for a key and a channel with our prefix.
const KEY: &str = "\0key";
const CHANNEL: &str = "\0channel";

/// ARGV lists the commands, each as its number of words followed by those words. Returns 1 (allowed), 0 (forbidden) or
/// 2 (no such command) for each.
const ACL_CHECK_SCRIPT: &str = "
if not redis.acl_check_cmd then return {} end
local answers, at = {}, 1
while at <= #ARGV do
  local count = tonumber(ARGV[at])
  local known, allowed = pcall(redis.acl_check_cmd, unpack(ARGV, at + 1, at + count))
  answers[#answers + 1] = known and (allowed and 1 or 0) or 2
  at = at + count + 1
end
return answers";

/// A command that the backend uses.
#[derive(Debug, Clone, Copy)]
struct RequiredCommand {
    words: &'static [&'static str],
    /// The optional feature that uses the command, or `None` if locking itself does.
    only_for: Option<&'static str>,
    /// Whether running `words` changes nothing, so that it is safe to try.
    harmless: bool,
}

const fn for_locking(words: &'static [&'static str]) -> RequiredCommand {
    RequiredCommand { words, only_for: None, harmless: true }
}

const fn only_for(description: &'static str, words: &'static [&'static str]) -> RequiredCommand {
    RequiredCommand { words, only_for: Some(description), harmless: true }
}

const fn with_side_effect(need: RequiredCommand) -> RequiredCommand {
    RequiredCommand { harmless: false, ..need }
}

/// The commands that locks use, mostly in scripts.
const COMMON_COMMANDS: &[RequiredCommand] = &[
    for_locking(&["EVAL", "return 1", "1", KEY]),
    for_locking(&["EVALSHA", "0000000000000000000000000000000000000000", "1", KEY]),
    for_locking(&["TIME"]),
    for_locking(&["GET", KEY]),
    // The key doesn't exist, so XX writes nothing.
    for_locking(&["SET", KEY, "1", "XX", "PX", "1"]),
    with_side_effect(for_locking(&["GETSET", KEY, "1"])),
    for_locking(&["DEL", KEY]),
    for_locking(&["EXISTS", KEY]),
    for_locking(&["PTTL", KEY]),
    for_locking(&["PEXPIRE", KEY, "1"]),
    for_locking(&["HGET", KEY, "f"]),
    // Deliberately malformed, so nothing is written. The server checks permissions before it rejects the arguments.
    for_locking(&["HSET", KEY, "f", "v", "f"]),
    for_locking(&["HDEL", KEY, "f"]),
    for_locking(&["HVALS", KEY]),
    for_locking(&["ZADD", KEY, "XX", "1", "m"]),
    for_locking(&["ZCARD", KEY]),
    for_locking(&["ZRANGE", KEY, "0", "0"]),
    for_locking(&["ZRANGEBYSCORE", KEY, "0", "0"]),
    for_locking(&["ZRANK", KEY, "m"]),
    for_locking(&["ZREM", KEY, "m"]),
    for_locking(&["ZSCORE", KEY, "m"]),
    only_for("health checks", &["PING"]),
    // No client has this address, so nothing is killed.
    only_for("closing a silent connection", &["CLIENT", "KILL", "ID", "2147483647", "ADDR", "none"]),
    only_for("faster acquires and releases", &["MGET", KEY]),
    only_for("faster acquires and releases", &["HMGET", KEY, "f"]),
    only_for("removing old notes", &["HLEN", KEY]),
    only_for("removing old notes", &["HSCAN", KEY, "0"]),
    // The script would stay in the server's cache.
    with_side_effect(only_for("preloading scripts", &["SCRIPT", "LOAD", "return 1"])),
];

const OUTSIDE_CLUSTER: &[RequiredCommand] = &[
    for_locking(&["SUBSCRIBE", CHANNEL]),
    for_locking(&["PUBLISH", CHANNEL, ""]),
    for_locking(&["PUBSUB", "NUMSUB", CHANNEL]),
    only_for("naming our connections", &["CLIENT", "SETNAME", "pilotman-doctor"]),
    only_for("listing locks", &["SCAN", "0", "COUNT", "1"]),
    only_for("listing locks", &["TYPE", KEY]),
    only_for("listing locks", &["HKEYS", KEY]),
    only_for("listing locks", &["GETRANGE", KEY, "0", "0"]),
];

const IN_CLUSTER: &[RequiredCommand] = &[
    for_locking(&["CLUSTER", "SLOTS"]),
    // Subscribing would affect the connection that the locks use.
    with_side_effect(for_locking(&["SSUBSCRIBE", CHANNEL])),
    for_locking(&["SPUBLISH", CHANNEL, ""]),
    for_locking(&["PUBSUB", "SHARDNUMSUB", CHANNEL]),
];

/// The additional commands of the .NET reader-writer layout.
const DOTNET_RW: &[RequiredCommand] = &[
    for_locking(&["SISMEMBER", KEY, "m"]),
    for_locking(&["SREM", KEY, "m"]),
    for_locking(&["SCARD", KEY]),
    for_locking(&["SMEMBERS", KEY]),
    // This would create the key.
    with_side_effect(for_locking(&["SADD", KEY, "m"])),
];

/// The additional command of a quorum node on an existing connection.
const SERVER_CHECK: &[RequiredCommand] = &[for_locking(&["INFO", "server"])];

/// Commands with subcommands.
const CONTAINER_COMMANDS: [&str; 4] = ["CLIENT", "CLUSTER", "PUBSUB", "SCRIPT"];

fn needs(spec: &RedisNode) -> Vec<RequiredCommand> {
    let mut needs = COMMON_COMMANDS.to_vec();
    needs.extend(if spec.is_clustered() { IN_CLUSTER } else { OUTSIDE_CLUSTER });
    if spec.dotnet_rw {
        needs.extend(DOTNET_RW);
    }
    if spec.is_existing() {
        // Locks never send these there, and trying them would change the program's connection.
        needs.retain(|need| !["SUBSCRIBE", "CLIENT"].contains(&need.words[0]));
    }
    if spec.checks_server() {
        needs.extend(SERVER_CHECK);
    }
    match spec.confirm {
        Some(confirm) if confirm.on_disk => needs.push(for_locking(&["WAITAOF", "0", "0", "1"])),
        Some(_) => needs.push(for_locking(&["WAIT", "0", "1"])),
        None => {}
    }
    needs
}

impl RequiredCommand {
    fn name(self) -> String {
        let word_count = if CONTAINER_COMMANDS.contains(&self.words[0]) { 2 } else { 1 };
        self.words[..word_count].join(" ")
    }

    /// Returns the ACL rule that allows this command.
    fn rule(self) -> String {
        format!("+{}", self.name().to_lowercase().replace(' ', "|"))
    }
}

/// Whether the user may run a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    Allowed,
    /// The command is not allowed.
    CommandDenied,
    /// The command is allowed, but the key isn't.
    KeyDenied,
    ChannelDenied,
    /// The command is unknown or renamed.
    CommandMissing,
    /// No harmless check exists.
    Unknown,
}

/// Checks all needed commands.
pub(super) async fn check(spec: &RedisNode, primary: &Primary, user: &str) -> Result<Vec<Finding>> {
    let needs = needs(spec);
    let (key, channel) = probe_key_and_channel(spec);
    let words = |need: RequiredCommand| -> Vec<&str> {
        let substitute = |word: &&'static str| match *word {
            KEY => key.as_str(),
            CHANNEL => channel.as_str(),
            word => word,
        };
        need.words.iter().map(substitute).collect()
    };
    let mut check = redis::cmd("EVAL");
    check.arg(ACL_CHECK_SCRIPT).arg(0);
    for need in &needs {
        check.arg(need.words.len()).arg(words(*need));
    }
    let verdicts: Vec<Option<i64>> = match primary.connection.ask(&check).await {
        Ok(Value::Array(answers)) if answers.len() == needs.len() => {
            answers.iter().map(|answer| if let Value::Int(answer) = answer { Some(*answer) } else { None }).collect()
        }
        Ok(_) => vec![None; needs.len()],
        Err(error) if code(&error).is_some() => vec![None; needs.len()],
        Err(error) => return Err(failed(error)),
    };
    let mut found = Vec::new();
    for (need, verdict) in needs.iter().zip(verdicts) {
        let permission = match verdict {
            Some(1) => Permission::Allowed,
            Some(2) => Permission::CommandMissing,
            // A forbidden command is safe to try, and its error gives the reason.
            Some(0) => try_out(primary, &words(*need)).await?,
            _ if need.harmless => try_out(primary, &words(*need)).await?,
            _ => Permission::Unknown,
        };
        found.push((*need, permission));
    }
    let prefix = spec.key_format.prefix();
    let mut findings = report(&found, prefix, user);
    // The probe key is an internal one. A rule that covers it might not cover the keys of mutexes.
    if found.iter().all(|(_, permission)| *permission != Permission::KeyDenied)
        && is_key_denied(primary, &spec.key_format.lock("pilotman-doctor")).await?
    {
        findings.retain(|finding| finding.severity != Severity::Fine);
        let description = format!("the user '{user}' may use only some lock names as keys, or none");
        let advice = format!(
            "check that its key rules cover your names, or allow all: ACL SETUSER {user} ~{}*",
            escape_glob(prefix)
        );
        findings.push(Finding::note("rights", description).advice(advice));
    }
    findings.extend(check_time_in_script(primary, &key).await?);
    Ok(findings)
}

/// A server can refuse `TIME` in scripts although the user has the right to run it. Only a call shows that.
async fn check_time_in_script(primary: &Primary, key: &str) -> Result<Option<Finding>> {
    let mut call = redis::cmd("EVAL");
    // Some services refuse any script without a key. In a cluster, only that key's primary runs this one.
    call.arg("return redis.call('TIME')").arg(1).arg(key);
    let Err(error) = primary.connection.ask(&call).await else { return Ok(None) };
    match code(&error) {
        Some("NOTINSCRIPT") => {
            let problem = Finding::problem("commands", "the server doesn't let scripts call TIME, which locks need");
            Ok(Some(problem.advice(SCRIPT_ADVICE)))
        }
        // The other checks report a missing right or command.
        Some(_) => Ok(None),
        None => Err(failed(error)),
    }
}

/// Returns whether the user's rules exclude a key. Runs the ACL script before trying a command on the key, because a
/// cluster might redirect that command to another node.
async fn is_key_denied(primary: &Primary, key: &str) -> Result<bool> {
    let words = ["EXISTS", key];
    let mut check = redis::cmd("EVAL");
    check.arg(ACL_CHECK_SCRIPT).arg(0).arg(words.len()).arg(&words);
    if primary.connection.ask(&check).await.is_ok_and(|answer| answer == Value::Array(vec![Value::Int(1)])) {
        return Ok(false);
    }
    Ok(try_out(primary, &words).await? == Permission::KeyDenied)
}

/// Returns an unused key and channel.
fn probe_key_and_channel(spec: &RedisNode) -> (String, String) {
    let prefix = spec.key_format.internal_prefix();
    (format!("{prefix}doctor"), format!("{prefix}push:doctor"))
}

async fn try_out(primary: &Primary, words: &[&str]) -> Result<Permission> {
    let mut cmd = Cmd::new();
    cmd.arg(words);
    match primary.connection.ask(&cmd).await {
        Ok(_) => Ok(Permission::Allowed),
        Err(error) => classify_error(error),
    }
}

/// Classifies the error from a trial command. A server error unrelated to permissions means that the command is
/// allowed.
fn classify_error(error: RedisError) -> Result<Permission> {
    let Some(code) = code(&error) else { return Err(failed(error)) };
    let detail = error.detail().unwrap_or_default();
    Ok(match code {
        // The server grants no lock at the moment.
        "LOADING" | "BUSY" => return Err(failed(error)),
        "NOPERM" if is_database_denied(&error) => return Err(failed(error)),
        "NOPERM" if detail.contains("to run") => Permission::CommandDenied,
        "NOPERM" if detail.contains("channel") => Permission::ChannelDenied,
        "NOPERM" if detail.contains("key") => Permission::KeyDenied,
        "NOPERM" => Permission::CommandDenied,
        "NOCOMMAND" => Permission::CommandMissing,
        _ if detail.to_lowercase().contains("unknown subcommand") => Permission::CommandMissing,
        _ => Permission::Allowed,
    })
}

fn report(found: &[(RequiredCommand, Permission)], prefix: &str, user: &str) -> Vec<Finding> {
    let commands_with = |wanted: Permission, essential: bool| {
        found
            .iter()
            .filter(move |(need, permission)| *permission == wanted && need.only_for.is_none() == essential)
            .map(|(need, _)| *need)
    };
    let names = |needs: &[RequiredCommand]| needs.iter().map(|need| need.name()).collect::<Vec<_>>().join(", ");
    let mut findings = Vec::new();

    let forbidden: Vec<RequiredCommand> = commands_with(Permission::CommandDenied, true).collect();
    let mut lacks: Vec<String> = Vec::new();
    let mut rules: Vec<String> = Vec::new();
    if !forbidden.is_empty() {
        lacks.push(format!("run {}", names(&forbidden)));
        rules.extend(forbidden.iter().map(|need| need.rule()));
    }
    let shown = if prefix.is_empty() { "all keys".to_owned() } else { format!("keys that begin with '{prefix}'") };
    if found.iter().any(|(_, permission)| *permission == Permission::KeyDenied) {
        lacks.push(format!("read and write {shown}"));
        rules.push(format!("~{}*", escape_glob(prefix)));
    }
    if found.iter().any(|(_, permission)| *permission == Permission::ChannelDenied) {
        lacks.push(format!("use channels that begin with '{prefix}pilotman:'"));
        rules.push(format!("&{}pilotman:*", escape_glob(prefix)));
    }
    if !lacks.is_empty() {
        findings.push(
            Finding::problem("rights", format!("the user '{user}' lacks permission to {}", lacks.join("; to ")))
                .advice(format!("ACL SETUSER {user} {}", rules.join(" "))),
        );
    }
    let missing: Vec<RequiredCommand> = commands_with(Permission::CommandMissing, true).collect();
    if !missing.is_empty() {
        let description = format!("the server has no {}, or has renamed it", names(&missing));
        findings.push(Finding::problem("commands", description).advice("don't rename them, or use a newer server"));
    }
    let optional: Vec<RequiredCommand> = commands_with(Permission::CommandDenied, false)
        .chain(commands_with(Permission::CommandMissing, false))
        .collect();
    if !optional.is_empty() {
        let mut uses: Vec<&str> = optional.iter().filter_map(|need| need.only_for).collect();
        uses.dedup();
        let description = format!("{} can't be used: {} won't work", names(&optional), uses.join(" and "));
        let rules: Vec<String> = optional.iter().map(|need| need.rule()).collect();
        findings.push(
            Finding::note("rights", description)
                .advice(format!("locks don't need it; to allow it: ACL SETUSER {user} {}", rules.join(" "))),
        );
    }
    let unknown: Vec<RequiredCommand> =
        found.iter().filter(|(_, permission)| *permission == Permission::Unknown).map(|(need, _)| *need).collect();
    if !unknown.is_empty() {
        let description = format!("can't check the permission for {} without side effects", names(&unknown));
        findings.push(Finding::note("rights", description));
    }
    if findings.is_empty() {
        findings.push(Finding::fine("rights", format!("the user '{user}' has all rights that locks need")));
    }
    findings
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_command_of_the_scripts_is_checked() {
        let known: Vec<&str> = COMMON_COMMANDS
            .iter()
            .chain(OUTSIDE_CLUSTER)
            .chain(DOTNET_RW)
            .chain(SERVER_CHECK)
            .map(|need| need.words[0])
            .collect();
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/scripts");
        let mut folders = vec![sources];
        let mut calls = 0;
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    folders.push(path);
                    continue;
                }
                let body = std::fs::read_to_string(&path).unwrap();
                for (command, _) in body.split("call('").skip(1).filter_map(|rest| rest.split_once('\'')) {
                    assert!(known.contains(&command), "{} calls {command}, which is not in the list", path.display());
                    calls += 1;
                }
            }
        }
        assert!(calls > 50, "{calls}");
    }

    #[test]
    fn missing_right_is_named_once_with_its_rule() {
        let found = |words: &[&str], permission: Permission| {
            let need =
                COMMON_COMMANDS.iter().chain(OUTSIDE_CLUSTER).find(|need| need.name() == words.join(" ")).unwrap();
            (*need, permission)
        };
        let all = [
            found(&["GET"], Permission::Allowed),
            found(&["EVALSHA"], Permission::CommandDenied),
            found(&["PUBSUB", "NUMSUB"], Permission::CommandDenied),
            found(&["DEL"], Permission::KeyDenied),
            found(&["EXISTS"], Permission::KeyDenied),
            found(&["PUBLISH"], Permission::ChannelDenied),
            found(&["ZADD"], Permission::CommandMissing),
            found(&["SCAN"], Permission::CommandDenied),
            found(&["GETSET"], Permission::Unknown),
        ];
        let findings = report(&all, "app:", "job");
        let shown: Vec<String> = findings.iter().map(ToString::to_string).collect();
        assert_eq!(
            shown,
            [
                "problem: rights: the user 'job' lacks permission to run EVALSHA, PUBSUB NUMSUB; to read and write \
                 keys that begin with 'app:'; to use channels that begin with 'app:pilotman:'; ACL SETUSER job \
                 +evalsha +pubsub|numsub ~app:* &app:pilotman:*",
                "problem: commands: the server has no ZADD, or has renamed it; don't rename them, or use a newer \
                 server",
                "note: rights: SCAN can't be used: listing locks won't work; locks don't need it; \
                 to allow it: ACL SETUSER job +scan",
                "note: rights: can't check the permission for GETSET without side effects",
            ]
        );
        let fine = report(&[found(&["GET"], Permission::Allowed)], "", "default");
        assert_eq!((fine.len(), fine[0].severity), (1, Severity::Fine));
    }
}
