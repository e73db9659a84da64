//! Parses ADO.NET connection strings.

use std::time::Duration;

use pilotman_core::address::Reloadable;
use pilotman_core::address::tls::MAX_PEM_SIZE;
use pilotman_core::{Error, Result};

use crate::options::{Host, MsSql, TlsMode};

impl MsSql {
    /// Creates options from an ADO.NET connection string, such as
    /// `Server=tcp:db.example,1433;Database=shop;User ID=app;Password=…`.
    ///
    /// `Failover Partner` and the keywords of .NET's pool and driver are ignored. `ServerCertificate` adds to the
    /// trusted authorities. Integrated security, LocalDB, protocols other than TCP and `ApplicationIntent=ReadOnly` are
    /// not supported. Instead of `Authentication` by Entra, set a [token](Self::entra_token).
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the connection string is invalid, or has an unknown keyword or an unsupported feature.
    pub fn ado(text: impl AsRef<str>) -> Result<Self> {
        read(text.as_ref())
    }
}

/// The known keywords in all their spellings, without spaces and in lower case.
const KEYWORDS: &[(&str, Key)] = &[
    ("server", Key::Server),
    ("datasource", Key::Server),
    ("address", Key::Server),
    ("addr", Key::Server),
    ("networkaddress", Key::Server),
    ("database", Key::Database),
    ("initialcatalog", Key::Database),
    ("userid", Key::User),
    ("uid", Key::User),
    ("user", Key::User),
    ("password", Key::Password),
    ("pwd", Key::Password),
    ("applicationname", Key::Application),
    ("app", Key::Application),
    ("encrypt", Key::Encrypt),
    ("trustservercertificate", Key::TrustCertificate),
    ("hostnameincertificate", Key::CertificateName),
    ("connecttimeout", Key::ConnectTimeout),
    ("connectiontimeout", Key::ConnectTimeout),
    ("timeout", Key::ConnectTimeout),
    ("integratedsecurity", Key::Unsupported("an operating system login")),
    ("trustedconnection", Key::Unsupported("an operating system login")),
    ("multipleactiveresultsets", Key::Ignored),
    ("mars", Key::Ignored),
    ("userinstance", Key::Unsupported("a user instance")),
    ("contextconnection", Key::Unsupported("a context connection")),
    ("applicationintent", Key::Intent),
    ("authentication", Key::Authentication),
    ("servercertificate", Key::Certificate),
    ("networklibrary", Key::Network),
    ("network", Key::Network),
    ("net", Key::Network),
    ("packetsize", Key::Ignored),
    ("workstationid", Key::Ignored),
    ("wsid", Key::Ignored),
    ("enlist", Key::Ignored),
    ("failoverpartner", Key::Ignored),
    ("currentlanguage", Key::Ignored),
    ("language", Key::Ignored),
    ("typesystemversion", Key::Ignored),
    ("transactionbinding", Key::Ignored),
    ("replication", Key::Ignored),
    ("poolblockingperiod", Key::Ignored),
    ("loadbalancetimeout", Key::Ignored),
    ("connectionlifetime", Key::Ignored),
    ("connectionidletimeout", Key::Ignored),
    ("ipaddresspreference", Key::Ignored),
    ("asynchronousprocessing", Key::Ignored),
    ("columnencryptionsetting", Key::Ignored),
    ("serverspn", Key::Ignored),
    ("failoverpartnerspn", Key::Ignored),
    ("persistsecurityinfo", Key::Ignored),
    ("pooling", Key::Ignored),
    ("maxpoolsize", Key::Ignored),
    ("minpoolsize", Key::Ignored),
    ("connectretrycount", Key::Ignored),
    ("connectretryinterval", Key::Ignored),
    ("multisubnetfailover", Key::Ignored),
    ("transparentnetworkipresolution", Key::Ignored),
    ("connectionreset", Key::Ignored),
    ("attestationprotocol", Key::Ignored),
    ("enclaveattestationurl", Key::Ignored),
    ("commandtimeout", Key::Ignored),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Key {
    Server,
    Database,
    User,
    Password,
    Application,
    Encrypt,
    TrustCertificate,
    CertificateName,
    ConnectTimeout,
    Intent,
    Authentication,
    Certificate,
    Network,
    /// A feature that must be off, because this backend doesn't support it. The text names the feature in errors.
    Unsupported(&'static str),
    /// A keyword that has no effect here, such as an option of the .NET connection pool or driver.
    Ignored,
}

/// Parses a connection string. Errors never quote its values.
pub(crate) fn read(text: &str) -> Result<MsSql> {
    let mut host = None;
    let mut user = None;
    let mut password = None;
    let mut settings: Vec<(Key, String)> = Vec::new();
    for (word, value) in parse_pairs(text)? {
        let key = parse_keyword(&word, password.is_some())?;
        match key {
            Key::Server => host = Some(parse_server(&value)?),
            Key::User => user = Some(value),
            Key::Password => password = Some(value),
            // The settings are applied in order below, so the last value of a repeated keyword wins.
            _ => settings.push((key, value)),
        }
    }
    let host = host.ok_or_else(|| {
        Error::misconfigured("the connection string names no server")
            .with_advice("add one, such as Server=tcp:db.example,1433")
    })?;
    let mut mssql = MsSql::from_host(host);
    if let Some(user) = user {
        mssql = mssql.login(user, password.unwrap_or_default());
    }
    let mut trusts_certificate = false;
    let mut encrypt = TlsMode::VerifyFull;
    for (key, value) in settings {
        match key {
            Key::Database => mssql = mssql.database(value),
            Key::Application => mssql = mssql.application_name(value),
            // In ADO.NET, an empty value means that the option is not set.
            Key::CertificateName | Key::Certificate | Key::Network if value.is_empty() => {}
            Key::Network if !value.trim().eq_ignore_ascii_case("dbmssocn") => {
                return Err(invalid("Network Library", "dbmssocn, because only TCP is supported"));
            }
            Key::CertificateName => mssql = mssql.tls_name(value),
            Key::ConnectTimeout => {
                let seconds: u32 =
                    value.trim().parse().map_err(|_| invalid("Connect Timeout", "a number of seconds"))?;
                // In ADO.NET, zero means no limit. One day is close enough.
                let limit =
                    if seconds == 0 { Duration::from_secs(86_400) } else { Duration::from_secs(seconds.into()) };
                mssql = mssql.connect_timeout(limit);
            }
            Key::TrustCertificate => trusts_certificate = parse_bool("TrustServerCertificate", &value)?,
            Key::Encrypt => {
                encrypt = match value.trim().to_ascii_lowercase().as_str() {
                    "strict" => TlsMode::Strict,
                    "mandatory" | "true" | "yes" => TlsMode::VerifyFull,
                    "optional" | "false" | "no" => TlsMode::LoginOnly,
                    _ => return Err(invalid("Encrypt", "strict, mandatory or optional")),
                }
            }
            Key::Intent if value.trim().eq_ignore_ascii_case("ReadOnly") => {
                return Err(Error::misconfigured(
                    "the connection string asks for a secondary replica (ApplicationIntent=ReadOnly)",
                )
                .with_advice("remove it: locks on a secondary replica don't exclude clients of the primary"));
            }
            Key::Authentication if !["sqlpassword", "notspecified", ""].contains(&normalize(&value).as_str()) => {
                return Err(Error::misconfigured("the connection string asks for a Microsoft Entra login")
                    .with_advice("remove Authentication, and set a token (MsSql::entra_token_from)"));
            }
            Key::Certificate => {
                let file = Reloadable::file("ServerCertificate", value.trim().to_owned(), MAX_PEM_SIZE);
                file.read()?;
                mssql = mssql.ca_from(move || file.read());
            }
            Key::Unsupported(what) if parse_bool("a keyword", &value)? => {
                return Err(Error::misconfigured(format!(
                    "the connection string asks for {what}, which is not supported"
                ))
                .with_advice("remove it; log in with User ID and Password, or with a token"));
            }
            _ => {}
        }
    }
    Ok(mssql.tls(match (encrypt, trusts_certificate) {
        (TlsMode::VerifyFull, true) => TlsMode::Require,
        (mode, _) => mode,
    }))
}

fn invalid(key: &str, wanted: &str) -> Error {
    Error::misconfigured(format!("{key} in the connection string must be {wanted}"))
}

fn parse_bool(key: &str, value: &str) -> Result<bool> {
    match value.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "sspi" => Ok(true),
        "false" | "no" => Ok(false),
        _ => Err(invalid(key, "true or false")),
    }
}

/// Returns a keyword in lower case, without spaces or underscores.
fn normalize(word: &str) -> String {
    word.chars().filter(|c| !c.is_whitespace() && *c != '_').collect::<String>().to_ascii_lowercase()
}

fn parse_keyword(word: &str, after_password: bool) -> Result<Key> {
    let normalized = normalize(word);
    if let Some((_, key)) = KEYWORDS.iter().find(|(known, _)| *known == normalized) {
        return Ok(*key);
    }
    // If a password contains an unquoted semicolon, the rest of it looks like an unknown keyword. The error must not
    // show that text.
    let is_safe_to_show =
        !after_password && normalized.len() <= 40 && normalized.bytes().all(|byte| byte.is_ascii_lowercase());
    let shown =
        if is_safe_to_show { format!("the unknown keyword {normalized}") } else { "an unknown keyword".to_owned() };
    let keywords: Vec<_> = KEYWORDS.iter().map(|(known, _)| *known).collect();
    Err(Error::misconfigured(format!("the connection string has {shown}"))
        .with_advice(format!("use only {}; put a value with a semicolon in quotes", keywords.join(", "))))
}

/// Reads `tcp:host\instance,port`.
fn parse_server(text: &str) -> Result<Host> {
    let text = text.trim();
    let not_tcp = || invalid("Server", "a host name, because only TCP is supported");
    let (protocol, rest) = text.split_once(':').unwrap_or_default();
    let text = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => rest,
        "np" | "lpc" | "admin" => return Err(not_tcp()),
        _ => text,
    };
    let (name, port) = match text.split_once(',') {
        Some((name, port)) => (name.trim(), Some(port.trim().parse().unwrap_or(0))),
        None => (text, None),
    };
    let (name, instance) = match name.split_once('\\') {
        Some((name, instance)) => (name, Some(instance)),
        None => (name, None),
    };
    let name = match name {
        "." | "(local)" => "localhost",
        name if name.eq_ignore_ascii_case("(localdb)") => return Err(not_tcp()),
        name => name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name),
    };
    // A single colon means `host:port`, because an IPv6 address has at least two.
    if name.matches(':').count() == 1 {
        return Err(invalid("Server", "written with a comma before the port, as in db.example,1433"));
    }
    Host::new(name, port, instance)
}

/// Returns the keywords and their values. In the input, a value with semicolons or with leading or trailing spaces must
/// be quoted. Inside a quoted value, the quote character is written twice.
fn parse_pairs(text: &str) -> Result<Vec<(String, String)>> {
    let bad = |why: &str| Error::misconfigured(format!("invalid connection string: {why}"));
    let mut found = Vec::new();
    // A file that was saved on Windows may start with a byte-order mark.
    let mut rest = text.trim_start_matches('\u{feff}');
    loop {
        rest = rest.trim_start_matches(|c: char| c == ';' || c.is_whitespace());
        if rest.is_empty() {
            return Ok(found);
        }
        let (word, value) = rest.split_once('=').ok_or_else(|| bad("a keyword has no value"))?;
        if word.contains(';') {
            return Err(bad("a keyword has no value"));
        }
        let value = value.trim_start();
        let (value, remainder) = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                parse_quoted(&value[1..], quote).ok_or_else(|| bad("a quote is not closed"))?
            }
            _ => {
                let (value, remainder) = value.split_once(';').unwrap_or((value, ""));
                (value.trim_end().to_owned(), remainder)
            }
        };
        found.push((word.trim().to_owned(), value));
        rest = remainder;
    }
}

/// Returns a value up to its closing quote, and the text after the next semicolon.
fn parse_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices().peekable();
    while let Some((offset, character)) = characters.next() {
        if character != quote {
            value.push(character);
        } else if characters.next_if(|(_, next)| *next == quote).is_some() {
            value.push(quote);
        } else {
            let remainder = text[offset + 1..].trim_start();
            return if remainder.is_empty() {
                Some((value, ""))
            } else {
                remainder.strip_prefix(';').map(|remainder| (value, remainder))
            };
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assert_parses(text: &str, mssql: MsSql) {
        assert_eq!(format!("{:?}", read(text).unwrap()), format!("{mssql:?}"), "{text}");
    }

    #[test]
    fn connection_strings_are_read() {
        let host = |host: &str| MsSql::host(host).unwrap();
        assert_parses("Server=h", host("h"));
        assert_parses("server=tcp:h,1;", host("h:1"));
        assert_parses("Data Source=(local)", host("localhost"));
        assert_parses(r"Server=h\I,9", host(r"h\I:9"));
        assert_parses(
            "Server=h;Initial Catalog=shop;Application Name=x",
            host("h").database("shop").application_name("x"),
        );
        assert_parses("Server=h;ApplicationIntent=ReadWrite;Packet Size=8000;Workstation ID=w;Enlist=false", host("h"));
        assert_parses("Server=h;Authentication=Sql Password;UID=u;PWD=p", host("h").login("u", "p"));
        for (refused, why) in
            [("ApplicationIntent=ReadOnly", "secondary"), ("Authentication=Active Directory Default", "Entra")]
        {
            let error = read(&format!("Server=h;{refused}")).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
        }
        assert_parses(
            "Server=h;UID=u;PWD=p;TrustServerCertificate=True",
            host("h").login("u", "p").tls(TlsMode::Require),
        );
        assert_parses("Server=h;Encrypt=Strict;TrustServerCertificate=yes", host("h").tls(TlsMode::Strict));
        assert_parses("Server=h;Encrypt=false", host("h").tls(TlsMode::LoginOnly));
        assert_parses(
            "Server=h;Connect Timeout=7;Pooling=false;MARS=no",
            host("h").connect_timeout(Duration::from_secs(7)),
        );
    }

    #[test]
    fn values_may_be_quoted() {
        let password = |text: &str| {
            let found = parse_pairs(text).unwrap();
            found.into_iter().find(|(word, _)| word == "p").unwrap().1
        };
        for (text, value) in [
            ("p=a=b==;x=1", "a=b=="),
            ("p='a;b'", "a;b"),
            ("p=\"a\"\"b\" ;x=1", "a\"b"),
            ("p= ' a ' ", " a "),
            ("p=;x=1", ""),
        ] {
            assert_eq!(password(text), value, "{text}");
        }
    }

    #[test]
    fn errors_name_the_problem_without_secrets() {
        for (text, part) in [
            ("", "names no server"),
            ("Server", "no value"),
            ("Server=h;Password='x", "not closed"),
            ("Server=h;Password=hun;ter2=1", "semicolon"),
            ("Server=h;Password=hun;zqx=1", "semicolon"),
            ("Server=h;PWD=hun;Encrypt=no;zqx=1", "semicolon"),
            ("Server=h;Colour=red", "the unknown keyword colour"),
            ("Server=h;Colour=red;Password=hun;zqx=1", "the unknown keyword colour"),
            ("Server=h;Encrypt=perhaps", "strict, mandatory or optional"),
            ("Server=h;Integrated Security=SSPI", "not supported"),
            ("Server=h,x", "invalid port"),
            ("Server=h;Connect Timeout=soon", "seconds"),
        ] {
            let error = read(text).unwrap_err();
            assert_eq!(error.kind(), pilotman_core::ErrorKind::Misconfigured);
            let text = format!("{error} {}", error.advice().unwrap_or_default());
            assert!(text.contains(part) && !text.contains("hun"), "{text}");
            assert!(!text.contains("ter2") && !text.contains("zqx"), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_read_without_panic(text in "[ -~;='\"\\PC]{0,80}") {
            let _ = read(&text);
        }

        #[test]
        fn quoted_values_round_trip(value in "\\PC{0,40}", uses_single_quotes in proptest::bool::ANY) {
            let quote = if uses_single_quotes { "'" } else { "\"" };
            let text = format!("p={quote}{}{quote};x=1", value.replace(quote, &quote.repeat(2)));
            prop_assert_eq!(&parse_pairs(&text).unwrap()[0].1, &value);
        }
    }
}
