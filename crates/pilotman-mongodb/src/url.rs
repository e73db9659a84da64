//! Parses `mongodb://` URLs, and turns them into connection strings for the driver.
//!
//! The workarounds here are for `mongodb` 3.10.0.

use std::fs::File;
use std::sync::Arc;

use mongodb::error::ErrorKind;
use mongodb::options::{ConnectionString, ServerAddress};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use pilotman_core::address::{Address, Query, UrlFormat, secret};
use pilotman_core::{Error, Result};

use crate::MongoDb;
use crate::options::Source;

/// The forms and options of `mongodb://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "mongodb",
    schemes: &["mongodb", "mongodb+srv"],
    forms: &[
        (
            "mongodb://[USER:PASSWORD@]HOST[:PORT],…[/DATABASE]",
            "The primary of the replica set of these servers, or one standalone server. The locks are in `DATABASE`, \
             by default `pilotman`. `/admin` names only the database of the login, and leaves the locks in `pilotman`.",
        ),
        ("mongodb+srv://[USER:PASSWORD@]NAME[/DATABASE]", "The servers that DNS lists for this name, with TLS."),
    ],
    options: &[OPTIONS, DRIVER_OPTIONS, IGNORED_OPTIONS],
    parse: |url| Address::parse_with_hosts(&respell_options(url)),
    create: |address| Ok(Arc::new(read(address)?.into_backend()?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The collection of the locks.
    COLLECTION = "collection", default "`pilotman_locks`";
    /// The user name, as an alternative to `USER@` in the URL.
    USERNAME = "username" | "user";
    /// The password, or the environment variable or file that contains it. A file is read once.
    PASSWORD = "password" | "password-env" | "password-file";
}

pilotman_core::url_options! {
    const DRIVER_OPTIONS;
    /// The database in which the user is defined.
    AUTH_SOURCE = "authSource", default "the URL's database, or `admin`";
    /// `SCRAM-SHA-256`, `SCRAM-SHA-1`, `MONGODB-X509`, `PLAIN` or `DEFAULT`.
    MECHANISM = "authMechanism", default "SCRAM";
    /// The name that the replica set must have.
    REPLICA_SET = "replicaSet";
    /// `true` uses only the one host in the URL, as through a tunnel.
    DIRECT = "directConnection", default "`false`";
    /// `true` if the host is a load balancer in front of `mongos`.
    LOAD_BALANCED = "loadBalanced", default "`false`";
    /// `true` turns TLS on.
    TLS = "tls" | "ssl", default "on with `mongodb+srv://` or a TLS option";
    /// A PEM file with the authorities to trust.
    CA_FILE = "tlsCAFile", default "Mozilla's list";
    /// A PEM file with the client's certificate and its unencrypted key.
    KEY_FILE = "tlsCertificateKeyFile";
    /// `true` accepts any certificate.
    INSECURE = "tlsAllowInvalidCertificates" | "tlsInsecure", default "`false`";
    /// The client's name in the server's log.
    APP_NAME = "appName" | "appname", default "`pilotman` and the labels";
    /// The time limit for connecting, in milliseconds.
    CONNECT_TIMEOUT = "connectTimeoutMS", default "5000";
    /// The service in the name of the SRV record.
    SERVICE = "srvServiceName", default "`mongodb`";
}

pilotman_core::url_options! {
    const IGNORED_OPTIONS;
    /// No effect. They are accepted so that your program's connection string works.
    IGNORED = "w" | "journal" | "wtimeoutMS" | "readConcernLevel" | "readPreference" | "readPreferenceTags"
        | "maxStalenessSeconds" | "retryReads" | "retryWrites" | "serverSelectionTimeoutMS" | "socketTimeoutMS"
        | "minPoolSize" | "maxIdleTimeMS" | "compressors" | "maxPoolSize" | "maxConnecting" | "waitQueueTimeoutMS"
        | "heartbeatFrequencyMS" | "localThresholdMS" | "timeoutMS" | "uuidRepresentation" | "retrywrites"
        | "wTimeoutMS" | "zlibCompressionLevel" | "serverMonitoringMode" | "srvMaxHosts" | "maxAdaptiveRetries"
        | "enableOverloadRetargeting";
}

/// The others need a callback, or features of the driver that this crate leaves off.
const MECHANISMS: [&str; 5] = ["SCRAM-SHA-256", "SCRAM-SHA-1", "MONGODB-X509", "PLAIN", "DEFAULT"];

impl MongoDb {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

/// Gives the driver's options their documented spelling, because drivers ignore the case of these names.
fn respell_options(url: &str) -> String {
    let Some((address, query)) = url.split_once('?') else { return url.to_owned() };
    let respell = |pair: &str| {
        let (given, value) = pair.split_at(pair.find('=').unwrap_or(pair.len()));
        let mut names = DRIVER_OPTIONS.iter().chain(IGNORED_OPTIONS).flat_map(|option| option.names);
        let name = names.find(|name| name.eq_ignore_ascii_case(given)).copied().unwrap_or(given);
        format!("{name}{value}")
    };
    let pairs: Vec<_> = query.split('&').map(respell).collect();
    format!("{address}?{}", pairs.join("&"))
}

fn read(address: &mut Address) -> Result<MongoDb> {
    let given_hosts = address.hosts()?;
    let database = database(address)?;
    address.check_path_after_hosts()?;
    let mut hosts = given_hosts.iter().map(|host| normalize_host(host)).collect::<Result<Vec<_>>>()?;
    hosts.sort();
    let login = login(address)?;
    let connection_string = format!(
        "{}://{login}{}/{}?{}",
        address.url.scheme(),
        given_hosts.join(",").replace('/', "%2F"),
        encode(database.as_deref().unwrap_or_default()),
        driver_options(&mut address.query)?,
    );
    // The driver's messages could quote a host, a password or a mechanism, but those have been checked.
    ConnectionString::parse(&connection_string).map_err(|error| match *error.kind {
        ErrorKind::InvalidArgument { message, .. } => Error::misconfigured(format!("this URL is not valid: {message}")),
        _ => Error::misconfigured("this URL is not valid"),
    })?;
    // `/admin` and `/?authSource=admin` are two spellings of one login, so they must lead to the same locks.
    let database = database.filter(|name| name != "admin").unwrap_or_else(|| "pilotman".to_owned());
    let options = MongoDb::new(database, Source::Url { connection_string, hosts });
    address.query.take_all(IGNORED);
    Ok(address.query.take(COLLECTION).into_iter().fold(options, MongoDb::collection))
}

fn database(address: &Address) -> Result<Option<String>> {
    match &address.segments()?[..] {
        [] => Ok(None),
        // With an @, it is probably the rest of a password.
        [name] if !name.contains(['@', '/', '\\', '.', ' ', '"', '$', '\0']) => Ok(Some(name.clone())),
        _ => Err(Error::misconfigured("the path of this URL is not the name of a database").with_advice(
            "list all hosts before it, as in mongodb://db1,db2/shop; set the collection with ?collection=NAME, and \
             write any / in a password as %2F",
        )),
    }
}

fn normalize_host(host: &str) -> Result<String> {
    let parsed = ServerAddress::parse(host).ok().filter(|_| !host.contains(['@', '?', ',']));
    parsed.map(|host| host.to_string()).ok_or_else(|| {
        Error::misconfigured("a host of this URL is missing or not valid")
            .with_advice("write the hosts as in mongodb://db1:27017,db2:27017/shop")
    })
}

/// Returns `USER:PASSWORD@`, or as much of it as the URL has.
fn login(address: &mut Address) -> Result<String> {
    let user = address.username()?;
    let password = address.password()?;
    let user = address.query.take_or(USERNAME, user, "user name")?;
    match (user, secret::take(&mut address.query, PASSWORD, password)?) {
        (Some(user), Some(password)) => Ok(format!("{}:{}@", encode(&user), encode(&password))),
        (Some(user), None) => Ok(format!("{}@", encode(&user))),
        (None, Some(_)) => Err(Error::misconfigured("this URL has a password but no user name")),
        (None, None) => Ok(String::new()),
    }
}

fn driver_options(query: &mut Query) -> Result<String> {
    let mut pairs = Vec::new();
    for &option in DRIVER_OPTIONS {
        // The driver doesn't know the name of the default mechanism.
        let Some(value) = query.take(option).filter(|value| option != MECHANISM || value != "DEFAULT") else {
            continue;
        };
        if option == MECHANISM && !MECHANISMS.contains(&&*value) {
            return Err(Error::misconfigured(format!("authMechanism must be one of {}", MECHANISMS.join(", ")))
                .with_advice("for another mechanism, pass your own client to MongoDb::database"));
        }
        // The driver would report this only at the first lock, and like a broken connection.
        if let Some(Err(error)) = [CA_FILE, KEY_FILE].contains(&option).then(|| File::open(&value)) {
            let message = format!("the option '{}' names a file that can't be read", option.names[0]);
            return Err(Error::misconfigured(message).with_source(error));
        }
        pairs.push(format!("{}={}", option.names[0], encode(&value)));
    }
    Ok(pairs.join("&"))
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
