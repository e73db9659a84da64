//! Checks whether others can reach the locks, over the network or as the default user.

use std::net::IpAddr;

use pilotman_core::Result;
use pilotman_core::backend::Finding;
use redis::Value;

use super::server_info::{ServerInfo, text, unless_refused};
use super::version;
use crate::node::{Login, Primary, ServerConnection};

/// Returns the login, if known. Without a password, the server may derive the user from the client certificate
/// (`tls-auth-clients-user`).
pub(super) async fn login(primary: &Primary) -> Result<Option<Login>> {
    let mut login = primary.login.clone();
    if let Some(Login { user, password: false }) = &mut login
        && primary.tls == Some(true)
    {
        let info = unless_refused(primary.connection.ask(redis::cmd("CLIENT").arg("INFO")).await)?;
        let info = info.as_ref().and_then(text).unwrap_or_default();
        if let Some(name) = info.split_whitespace().find_map(|field| field.strip_prefix("user=")) {
            *user = Some(name.to_owned());
        }
    }
    Ok(login)
}

/// Returns whether a client can run commands without a login; `None` if the server refuses the query.
pub(super) async fn is_default_user_open(connection: &ServerConnection) -> Result<Option<bool>> {
    let mut cmd = redis::cmd("ACL");
    cmd.arg("GETUSER").arg("default");
    Ok(unless_refused(connection.ask(&cmd).await)?.and_then(|user| is_open(&user)))
}

/// Parses the reply to `ACL GETUSER`, and ignores its password hashes.
fn is_open(user: &Value) -> Option<bool> {
    let field = |name: &str| {
        let is_field = |key: &Value| text(key).as_deref() == Some(name);
        match user {
            Value::Map(fields) => fields.iter().find(|(key, _)| is_field(key)).map(|(_, value)| value),
            Value::Array(flat) => flat.as_chunks().0.iter().find(|[key, _]| is_field(key)).map(|[_, value]| value),
            _ => None,
        }
    };
    let flags = match field("flags")? {
        Value::Array(flags) | Value::Set(flags) => flags.iter().filter_map(text).collect::<Vec<_>>(),
        _ => return None,
    };
    let has_flag = |flag: &str| flags.iter().any(|name| name == flag);
    let denies_all = field("commands").and_then(text).is_some_and(|commands| commands == "-@all");
    Some(has_flag("on") && has_flag("nopass") && !denies_all)
}

/// Reports an unencrypted connection, and a default user that needs no password. A `None` argument means unknown.
pub(super) fn check(
    uses_tls: Option<bool>,
    login: Option<&Login>,
    server_info: &ServerInfo,
    default_open: Option<bool>,
    ips: &[IpAddr],
) -> Vec<Finding> {
    let is_local = ips.iter().all(IpAddr::is_loopback) && !ips.is_empty();
    let mut findings = Vec::new();
    if !is_local && uses_tls == Some(false) {
        findings.push(
            Finding::note(
                "tls",
                "the connection is not encrypted: others on the network can read passwords and alter locks",
            )
            .advice("use rediss://, unless the network is trusted"),
        );
    }
    // If this client needed no password, others need none either.
    let anonymous = login.map(|login| !login.password && login.user.as_deref().is_none_or(|user| user == "default"));
    let open = default_open.or(anonymous.filter(|anonymous| *anonymous));
    if open == Some(true) && has_open_port(server_info) && (!is_local || accepts_remote_clients(server_info)) {
        findings.push(
            Finding::warning(
                "default-user",
                "any client can take and break locks: the user 'default' needs no password",
            )
            .advice("set a password (requirepass), or disable it and create named users"),
        );
    }
    findings
}

/// Whether the server may have a TCP port that needs no client certificate.
fn has_open_port(server_info: &ServerInfo) -> bool {
    let has_tls_port = server_info.setting("tls-port").is_some_and(|port| port != "0");
    server_info.setting("port") != Some("0") || has_tls_port && server_info.setting("tls-auth-clients") != Some("yes")
}

/// Whether a server that we reach locally takes connections from elsewhere.
fn accepts_remote_clients(server_info: &ServerInfo) -> bool {
    let Some(bind) = server_info.setting("bind").map(str::trim) else { return false };
    // Protected mode keeps others out as long as there is no password. Before Redis 7, any `bind` turns it off.
    let ignores_protection = !bind.is_empty() && version::number(server_info).is_some_and(|number| number < (7, 0));
    let is_protected = server_info.setting("protected-mode") != Some("no") && !ignores_protection;
    let is_loopback = |address: &str| {
        let address = address.trim_start_matches('-');
        address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    !is_protected && (bind.is_empty() || !bind.split_whitespace().all(is_loopback))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_user_is_open_if_it_can_run_commands_without_a_password() {
        let bulk = |text: &str| Value::BulkString(text.into());
        let user = |flags: &[&str], commands: &str| {
            let flags = Value::Array(flags.iter().copied().map(bulk).collect());
            [
                Value::Map(vec![(bulk("flags"), flags.clone()), (bulk("commands"), bulk(commands))]),
                Value::Array(vec![bulk("flags"), flags, bulk("commands"), bulk(commands)]),
            ]
        };
        for (flags, commands, open) in [
            (&["on", "nopass"][..], "+@all", true),
            (&["on"], "+@all", false),
            (&["off", "nopass"], "+@all", false),
            (&["on", "nopass"], "-@all", false),
        ] {
            for value in user(flags, commands) {
                assert_eq!(is_open(&value), Some(open), "{value:?}");
            }
        }
        assert_eq!(is_open(&Value::Nil), None);
    }

    #[test]
    fn bind_and_protected_mode_decide_whether_remote_clients_are_accepted() {
        for (bind, protected, reachable) in [
            ("127.0.0.1 -::1", "no", false),
            ("* -::*", "no", true),
            ("* -::*", "yes", false),
            ("", "no", true),
            ("localhost", "no", false),
            ("127.0.0.1 10.0.0.1", "no", true),
        ] {
            let server_info = ServerInfo::from_parts("", &[("bind", bind), ("protected-mode", protected)]);
            assert_eq!(accepts_remote_clients(&server_info), reachable, "{bind} {protected}");
        }
        assert!(!accepts_remote_clients(&ServerInfo::default()));
    }

    #[test]
    fn bind_turns_protected_mode_off_before_redis_7() {
        for (version, bind, reachable) in [("6.2.7", "0.0.0.0", true), ("6.2.7", "", false), ("7.0.0", "*", false)] {
            let settings = [("bind", bind), ("protected-mode", "yes")];
            let server_info = ServerInfo::from_parts(&format!("redis_version:{version}"), &settings);
            assert_eq!(accepts_remote_clients(&server_info), reachable, "{version} {bind}");
        }
    }

    #[test]
    fn default_user_needs_no_password_if_no_port_is_open_to_all() {
        for (port, tls_port, needs_certificate, warns) in
            [("0", "0", "no", false), ("0", "1", "yes", false), ("0", "1", "optional", true), ("1", "2", "yes", true)]
        {
            let settings = [("port", port), ("tls-port", tls_port), ("tls-auth-clients", needs_certificate)];
            let found = check(Some(true), None, &ServerInfo::from_parts("", &settings), Some(true), &[]);
            assert_eq!(!found.is_empty(), warns, "{settings:?}");
        }
    }

    #[test]
    fn plain_text_and_open_access_are_reported() {
        let loopback = ["127.0.0.1".parse().unwrap()];
        let remote = ["10.0.0.1".parse().unwrap()];
        let login = |user: Option<&str>, password| Login { user: user.map(str::to_owned), password };
        let found = |tls: bool, login: &Login, open, ips: &[IpAddr]| -> Vec<&'static str> {
            check(Some(tls), Some(login), &ServerInfo::default(), open, ips).iter().map(|found| found.about).collect()
        };
        let no_login = login(None, false);
        assert_eq!(found(false, &no_login, Some(true), &loopback), [""; 0]);
        assert_eq!(found(false, &no_login, Some(true), &remote), ["tls", "default-user"]);
        // The address of the host is unknown.
        assert_eq!(found(false, &no_login, Some(true), &[]), ["tls", "default-user"]);
        assert_eq!(found(true, &no_login, None, &remote), ["default-user"], "this client needed no password");
        assert_eq!(found(true, &login(None, true), None, &remote), [""; 0]);
        assert_eq!(found(true, &login(Some("job"), true), Some(true), &remote), ["default-user"]);
        assert_eq!(found(true, &login(Some("job"), false), None, &remote), [""; 0]);
        let nothing = check(None, None, &ServerInfo::default(), None, &remote);
        assert_eq!(nothing, []);
        let open = ServerInfo::from_parts("", &[("bind", "*"), ("protected-mode", "no")]);
        assert_eq!(check(Some(false), Some(&no_login), &open, Some(true), &loopback)[0].about, "default-user");
    }
}
