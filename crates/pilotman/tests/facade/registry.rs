//! Tests that the registry and the documented options match the backends.

use std::collections::BTreeSet;

use pilotman::{Locks, backends, plain_url};

/// Panics if the backend is not listed.
fn is_built(kind: &str) -> bool {
    backends().iter().find(|backend| backend.kind == kind).unwrap().built
}

#[test]
fn registry_has_the_schemes_of_each_backend() {
    for backend in backends() {
        assert_eq!(backend.built, backend.url_format.is_some(), "{}", backend.kind);
        let Some(format) = backend.url_format else { continue };
        if backend.kind != "table" {
            // A database's format also reads the URLs of its table.
            let own = Vec::from_iter(format.schemes.iter().copied().filter(|scheme| !scheme.ends_with("+table")));
            assert_eq!((backend.kind, backend.schemes), (format.kind, &own[..]));
        }
        let forms = format!("{:?}", format.forms);
        for scheme in format.schemes {
            assert!(forms.contains(&format!("{scheme}://")), "{scheme}:// is not documented");
        }
    }
}

#[test]
fn each_scheme_has_one_backend_whose_example_begins_with_its_first() {
    let mut schemes = BTreeSet::new();
    for backend in backends() {
        assert!(backend.example_url.starts_with(&format!("{}://", backend.schemes[0])), "{}", backend.example_url);
        for scheme in backend.schemes {
            assert!(schemes.insert(*scheme), "two backends have {scheme}://");
        }
    }
}

/// Returns the optional dependencies that a feature turns on, itself or through other features.
fn dependencies_of<'a>(features: &'a toml::Value, feature: &str) -> BTreeSet<&'a str> {
    let entries = features[feature].as_array().unwrap().iter().map(|entry| entry.as_str().unwrap());
    let dependencies = |entry: &'a str| match (entry.strip_prefix("dep:"), entry.split_once('/')) {
        (Some(dependency), _) => BTreeSet::from([dependency]),
        (_, Some((dependency, _))) if dependency.ends_with('?') => BTreeSet::new(),
        (_, Some((dependency, _))) => BTreeSet::from([dependency]),
        (None, None) => dependencies_of(features, entry),
    };
    entries.flat_map(dependencies).collect()
}

/// Users choose features for what they bring along. The tests have more of them, so this reads the manifest.
/// `cargo tree` would have to download the drivers of all backends.
#[test]
fn features_bring_only_their_documented_backends() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let is_required = |dependency: &toml::Value| dependency.get("optional").is_none();
    let dependencies = manifest["dependencies"].as_table().unwrap();
    let backend_crates = |feature: &str| {
        let mut crates = dependencies_of(&manifest["features"], feature);
        crates.extend(dependencies.iter().filter(|(_, value)| is_required(value)).map(|(name, _)| name.as_str()));
        let own = crates.into_iter().filter_map(|name| name.strip_prefix("pilotman-"));
        Vec::from_iter(own.filter(|name| *name != "core")).join(" ")
    };
    assert_eq!(backend_crates("file"), "file");
    assert_eq!(backend_crates("default"), "file os");
    assert_eq!(backend_crates("full"), "azure etcd file mssql mysql os postgres redis s3 zookeeper");
}

#[test]
fn table_has_a_scheme_for_each_built_database() {
    let all = backends();
    let schemes = all.iter().find(|backend| backend.kind == "table").map_or(&[][..], |table| table.schemes);
    for (database, is_built) in [("postgres", cfg!(feature = "postgres")), ("mysql", cfg!(feature = "mysql"))] {
        let scheme = format!("{database}+table");
        assert_eq!(schemes.contains(&&*scheme), is_built, "{schemes:?}");
        let open = |query: &str| Locks::open(&format!("{}://127.0.0.1/db{query}", scheme.to_uppercase()));
        if !is_built {
            assert!(open("").unwrap_err().to_string().contains(&format!("--features {database}")));
            continue;
        }
        for query in ["", "?scope=lease&lock-table=a.b"] {
            assert_eq!(open(query).unwrap().backend_kind(), format!("{database}-table"));
        }
        assert!(open("?scope=session").unwrap_err().to_string().contains("remove the option 'scope'"));
    }
}

#[test]
fn mongodb_opens_if_it_is_built_and_otherwise_names_its_feature() {
    assert_eq!(is_built("mongodb"), cfg!(feature = "mongodb"));
    // Opening a URL looks up no name.
    for url in ["mongodb://127.0.0.1/shop", "mongodb+srv://cluster.db.invalid/shop"] {
        match Locks::open(url) {
            Ok(locks) => assert_eq!(locks.backend_kind(), "mongodb"),
            Err(error) => assert!(error.to_string().contains("--features mongodb"), "{error}"),
        }
    }
    #[cfg(feature = "mongodb")]
    {
        let options = pilotman::mongodb::MongoDb::from_url("mongodb://127.0.0.1").unwrap();
        assert_eq!(Locks::builder().use_mongodb(options).build().unwrap().backend_kind(), "mongodb");
    }
}

#[test]
fn etcd_opens_if_it_is_built_and_otherwise_names_its_feature() {
    assert_eq!(is_built("etcd"), cfg!(feature = "etcd"));
    for url in ["etcd://127.0.0.1", "etcds://127.0.0.1/app"] {
        let opened = Locks::open(url);
        assert_eq!(opened.is_ok(), cfg!(feature = "etcd"), "{opened:?}");
        match opened {
            Ok(locks) => assert_eq!(locks.backend_kind(), "etcd"),
            Err(error) => assert!(error.to_string().contains("--features etcd"), "{error}"),
        }
    }
    #[cfg(feature = "etcd")]
    {
        let options = pilotman::etcd::Etcd::from_url("etcd://127.0.0.1").unwrap();
        assert_eq!(Locks::builder().use_etcd(options).build().unwrap().backend_kind(), "etcd");
    }
}

#[test]
fn each_backend_reads_exactly_its_documented_options() {
    for backend in backends().into_iter().filter(|backend| backend.capabilities.is_some()) {
        let format = backend.url_format.unwrap();
        // Only Sentinel URLs accept every Redis option.
        let url = if backend.kind == "redis" { "redis-sentinel://127.0.0.1/main" } else { backend.example_url };
        let mut address = format.address(url).unwrap();
        (format.create)(&mut address).unwrap();
        let documented: BTreeSet<&str> =
            format.options.concat().iter().flat_map(|option| option.names).copied().collect();
        assert_eq!(address.query.known_names(), Vec::from_iter(documented), "{}", backend.kind);
    }
}

#[test]
fn option_aliases_work_but_cannot_be_combined() {
    let retry = |url| Locks::open(url).unwrap().default_options().retry.unwrap();
    assert_eq!(retry("memory://?max-poll-interval=2s"), retry("memory://?retry=2s"));
    let error = Locks::open("memory://?retry=1s&max-poll-interval=2s").unwrap_err().to_string();
    assert!(error.contains("'retry' and 'max-poll-interval' are the same option"), "{error}");
}

#[cfg(feature = "os")]
#[test]
fn from_url_refuses_other_schemes_and_unused_options() {
    use pilotman::os::OsOptions;

    assert!(OsOptions::from_url(" 'OS://?shared' ").unwrap().shared);
    for (url, expected) in [
        ("s3cret://", "start it with os://"),
        ("s3cret", "not a URL"),
        ("os://?hold-at-most=1h", "set it on the builder"),
        ("os://?colour=s3cret", "'colour' is unknown"),
        ("os://?shared=1&shared=0", "given twice"),
    ] {
        let error = OsOptions::from_url(url).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("s3cret"), "{url}: {error}");
    }
}

#[test]
fn plain_url_removes_quotes_and_lowercases_a_known_scheme() {
    for text in ["redis://h/A", " redis://h/A\n", "\"redis://h/A\"", " ' redis://h/A '", "REDIS://h/A", "“redis://h/A”"]
    {
        assert_eq!(plain_url(text), "redis://h/A", "{text:?}");
    }
    for other in ["", "H:1,password=a://b", "redis://u:p\"@h", "Else://h"] {
        assert_eq!(plain_url(other), other);
    }
    assert_eq!(plain_url(" \"\" "), "");
}
