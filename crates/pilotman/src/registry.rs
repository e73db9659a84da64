//! Maps URL schemes to backends.

use pilotman_core::address::{EndpointList, UrlFormat, split_scheme, unquote};
use pilotman_core::{Capabilities, Error, Result};

/// Describes one backend.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BackendInfo {
    /// The backend's stable lower-case name.
    pub kind: &'static str,
    /// The schemes of its URLs, without `://`.
    pub schemes: &'static [&'static str],
    /// An example of a valid URL.
    pub example_url: &'static str,
    /// The Cargo feature that enables the backend.
    pub feature: &'static str,
    /// Whether this build includes the backend.
    pub built: bool,
    /// Its capabilities when opened with `example_url`; `None` if this build doesn't include the backend.
    pub capabilities: Option<Capabilities>,
    /// The forms and options of its URLs; `None` if this build doesn't include the backend.
    pub url_format: Option<&'static UrlFormat>,
}

/// Builds a registry entry. The entry repeats the schemes of the backend's `UrlFormat`, so that a build without that
/// backend can still recognize its URLs and name the missing feature.
macro_rules! backend {
    ($kind:literal, $feature:literal, $format:path, $schemes:expr, $example:literal) => {
        BackendInfo {
            kind: $kind,
            schemes: &$schemes,
            example_url: $example,
            feature: $feature,
            built: cfg!(feature = $feature),
            capabilities: None,
            #[cfg(feature = $feature)]
            url_format: Some(&$format),
            #[cfg(not(feature = $feature))]
            url_format: None,
        }
    };
}

/// All backends, including those that this build lacks.
const BACKENDS: &[BackendInfo] = &[
    backend!("azure", "azure", pilotman_azure::URL_FORMAT, ["azblob"], "azblob://locks?account=contoso&auth=entra"),
    backend!("etcd", "etcd", pilotman_etcd::URL_FORMAT, ["etcd", "etcds"], "etcd://10.0.0.1,10.0.0.2,10.0.0.3/app"),
    backend!("file", "file", pilotman_file::URL_FORMAT, ["file"], "file:///var/lib/myjob/locks"),
    backend!("kubernetes", "kubernetes", pilotman_kubernetes::URL_FORMAT, ["kubernetes"], "kubernetes://default"),
    backend!("memory", "memory", pilotman_core::memory::URL_FORMAT, ["memory"], "memory://"),
    backend!(
        "mongodb",
        "mongodb",
        pilotman_mongodb::URL_FORMAT,
        ["mongodb", "mongodb+srv"],
        "mongodb://10.0.0.1,10.0.0.2,10.0.0.3/shop"
    ),
    backend!("mssql", "mssql", pilotman_mssql::URL_FORMAT, ["mssql", "sqlserver"], "mssql://app@127.0.0.1/shop"),
    backend!("mysql", "mysql", pilotman_mysql::URL_FORMAT, ["mysql", "mariadb"], "mysql://app@127.0.0.1/shop"),
    backend!("oracle", "oracle", pilotman_oracle::URL_FORMAT, ["oracle"], "oracle://app@127.0.0.1:1521/SHOP"),
    backend!("os", "os", pilotman_os::URL_FORMAT, ["os"], "os://"),
    backend!(
        "postgres",
        "postgres",
        pilotman_postgres::URL_FORMAT,
        ["postgres", "postgresql"],
        "postgres://app@127.0.0.1/shop"
    ),
    backend!(
        "redis",
        "redis",
        pilotman_redis::URL_FORMAT,
        [
            "redis",
            "rediss",
            "redis-sentinel",
            "rediss-sentinel",
            "redis-cluster",
            "rediss-cluster",
            "redis+unix",
            "valkey",
            "valkeys"
        ],
        "redis://127.0.0.1:6379"
    ),
    backend!(
        "redlock",
        "redis",
        pilotman_redis::REDLOCK_URL_FORMAT,
        ["redlock", "redlocks"],
        "redlock://10.0.0.1,10.0.0.2,10.0.0.3"
    ),
    backend!("s3", "s3", pilotman_s3::URL_FORMAT, ["s3"], "s3://reports/locks?region=eu-west-1"),
    backend!(
        "zookeeper",
        "zookeeper",
        pilotman_zookeeper::URL_FORMAT,
        ["zookeeper", "zookeeper+tls"],
        "zookeeper://10.0.0.1,10.0.0.2,10.0.0.3/app"
    ),
];

/// The lock table on each database. The database's format reads these URLs.
const TABLES: &[BackendInfo] = &[
    backend!(
        "table",
        "postgres",
        pilotman_postgres::URL_FORMAT,
        ["postgres+table"],
        "postgres+table://app@127.0.0.1/shop"
    ),
    backend!("table", "mysql", pilotman_mysql::URL_FORMAT, ["mysql+table"], "mysql+table://app@127.0.0.1/shop"),
];

/// Returns all backends, including those that this build lacks. It connects to nothing.
///
/// Only `table` is left out if it isn't built. It has a scheme for each built database, and the URL format of the first.
///
/// # URLs
///
/// These are the forms of URL, and the options that all backends share. Each backend's crate has its other options.
/// Write options as `?option=value&…`, percent-encode their values, and write durations like `500ms` or `1h30m`.
///
#[doc = include_str!("urls.md")]
pub fn backends() -> Vec<BackendInfo> {
    let capabilities = |info: &BackendInfo| Some(info.url_format?.open(info.example_url).ok()?.0.capabilities());
    let listed = BACKENDS.iter().cloned().chain(table());
    let mut all: Vec<_> = listed.map(|info| BackendInfo { capabilities: capabilities(&info), ..info }).collect();
    all.sort_by_key(|info| info.kind);
    all
}

/// Describes the lock table in one entry, because each kind is listed once.
fn table() -> Option<BackendInfo> {
    const BOTH: &[&str] = &[TABLES[0].schemes[0], TABLES[1].schemes[0]];
    let mut built = TABLES.iter().filter(|table| table.built);
    let first = built.next()?;
    Some(BackendInfo { schemes: built.next().map_or(first.schemes, |_| BOTH), ..first.clone() })
}

/// Returns a backend address without surrounding spaces and quotes. A known scheme is converted to lower case.
///
/// `docker --env-file` and systemd's `EnvironmentFile=` can leave quotes in a value. All functions that take an address
/// remove them, so you need this function only to examine an address yourself. The result is empty if the text contains
/// only spaces and quotes.
pub fn plain_url(text: &str) -> String {
    match split_scheme(text) {
        Some((scheme, rest)) if by_scheme(scheme).is_some() => format!("{}://{rest}", scheme.to_ascii_lowercase()),
        _ => unquote(text).to_owned(),
    }
}

/// Returns whether an address is known to have the [`local`](Capabilities::local) capability, without opening it.
/// Opening any other address may read password and certificate files.
pub fn is_local_url(address: &str) -> bool {
    find(address).is_ok_and(|format| matches!(format.kind, "file" | "memory" | "os"))
}

/// Returns the URL format of the backend that handles this address.
pub fn find(address: &str) -> Result<&'static UrlFormat> {
    let scheme = match split_scheme(address) {
        Some((scheme, _)) => scheme,
        None if EndpointList::parse(address).is_some() => "redis",
        None => {
            // Even what looks like a path may be a misplaced secret, so it is not quoted.
            let advice = if cfg!(feature = "file") && looks_like_path(unquote(address)) {
                "for a directory, put file:// before its absolute path, as in file:///var/lock/jobs".into()
            } else {
                format!("start it with a scheme; this build supports {}", built_schemes())
            };
            return Err(Error::misconfigured("this backend address is not a URL").with_advice(advice));
        }
    };
    let Some(backend) = by_scheme(scheme) else {
        // The text before :// may be a misplaced password, so show it only if it looks like a scheme.
        let is_scheme = scheme.len() <= 20 && scheme.bytes().all(|b| b.is_ascii_lowercase() || b"+-.".contains(&b));
        let scheme = if is_scheme { format!("the scheme {scheme}://") } else { "this scheme".into() };
        return Err(Error::misconfigured(format!(
            "no backend supports {scheme}; this build supports {}",
            built_schemes()
        )));
    };
    backend.url_format.ok_or_else(|| {
        let scheme = scheme.to_ascii_lowercase();
        Error::misconfigured(format!("this build has no backend for {scheme}:// URLs; it has {}", built_schemes()))
            .with_backend(backend.kind)
            .with_advice(format!("`cargo add pilotman --features {}` adds it", backend.feature))
    })
}

/// Returns the Cargo feature that this build would need to open the address.
pub fn missing_feature(address: &str) -> Option<&'static str> {
    by_scheme(split_scheme(address)?.0).filter(|backend| !backend.built).map(|backend| backend.feature)
}

fn looks_like_path(address: &str) -> bool {
    matches!(address.as_bytes(), [b'/' | b'\\' | b'.' | b'~', ..] | [_, b':', b'/' | b'\\', ..])
}

fn by_scheme(scheme: &str) -> Option<&'static BackendInfo> {
    BACKENDS.iter().chain(TABLES).find(|backend| backend.schemes.iter().any(|known| known.eq_ignore_ascii_case(scheme)))
}

fn built_schemes() -> String {
    let schemes = BACKENDS.iter().chain(TABLES).filter(|backend| backend.built).flat_map(|backend| backend.schemes);
    schemes.map(|scheme| format!("{scheme}://")).collect::<Vec<_>>().join(", ")
}
