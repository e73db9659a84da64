//! Tests URLs without a server.

use pilotman_core::ErrorKind;
use pilotman_core::backend::Backend;
use pilotman_mongodb::{MongoDb, URL_FORMAT};

#[test]
fn bad_url_is_a_clear_error_without_secrets() {
    for (url, expected) in [
        ("mongodb://", "is missing or not valid"),
        ("mongodb://a,b:s3cret", "is missing or not valid"),
        ("mongodb://app:12/s3cret@h", "write any / in a password as %2F"),
        ("mongodb://h/shop/s3cret", "?collection=NAME"),
        ("mongodb://h/local", "keeps the database local for itself"),
        ("mongodb://h?collection=%24s3cret", "collection is not valid"),
        ("mongodb://:s3cret@h", "no user name"),
        ("mongodb://app:s3cret@h?authMechanism=s3cret", "must be one of SCRAM-SHA-256"),
        ("mongodb://app:s3cret@h?tls=s3cret", "`tls` option must be a boolean"),
        ("mongodb://h?tlsCertificateKeyFile=/absent/s3cret", "names a file that can't be read"),
        ("mongodb://app:s3cret@h?replica-set=rs", "did you mean 'replicaSet'?"),
        ("mongodb://h?TLS=s3cret", "`tls` option must be a boolean"),
        ("mongodb://h?replicaSet=a&replicaset=b", "given twice"),
        ("mongodb://a/shop,b/shop", "list all hosts before"),
        ("mongodb://a/shop,app:s3cret@b", "list all hosts before"),
        ("mongodb://app:s3cret@a/shop,mongodb://app:s3cret@b/shop", "list all hosts before"),
        ("mongodb://app:s3cret@a,mongodb://app:s3cret@b", "list all hosts before"),
        ("mongodb+srv://app:s3cret@db.invalid:27017", "a port cannot be specified"),
    ] {
        let error = URL_FORMAT.open(url).map(drop).unwrap_err();
        let text = format!("{error} {error:?}");
        assert!(error.kind() == ErrorKind::Misconfigured && text.contains(expected), "{url}: {text}");
        assert!(!text.contains("s3cret"), "{text}");
    }
}

#[test]
fn connection_string_of_a_program_is_accepted_and_not_shown() {
    let url = "mongodb+srv://app:s3cret@cluster.db.invalid/?retryWrites=true&w=majority&appName=Cluster0";
    let options = MongoDb::from_url(url).unwrap();
    let text = format!("{options:?} {:?}", options.clone().into_backend().unwrap());
    assert!(text.contains("pilotman_locks") && !text.contains("s3cret"), "{text}");
}

#[test]
fn identity_depends_only_on_the_servers_and_the_collection() {
    let identity = |url: &str| {
        MongoDb::from_url(url).unwrap().into_backend().unwrap().extensions().describe.unwrap().identity(url).unwrap()
    };
    assert_eq!(identity("mongodb://a,B"), identity("mongodb://app:pw@b:27017,a/pilotman?w=1"));
    assert_eq!(identity("mongodb://app:pw@a/admin"), identity("mongodb://app:pw@a/?authSource=admin"));
    assert_ne!(identity("mongodb://a,b"), identity("mongodb://a,b/shop"));
    assert_ne!(identity("mongodb://a,b"), identity("mongodb://a,b?collection=other"));
}

#[test]
fn options_of_other_drivers_and_tools_are_accepted() {
    let url = "mongodb://app:pw@h/?authMechanism=DEFAULT&appname=shop&retrywrites=false&wTimeoutMS=1&timeoutMS=1\
        &uuidRepresentation=standard&waitQueueTimeoutMS=1&heartbeatFrequencyMS=1&maxConnecting=1&localThresholdMS=1\
        &maxPoolSize=0";
    assert!(!MongoDb::from_url(url).unwrap().into_backend().unwrap().capabilities().needs_runtime);
}

#[test]
fn options_of_the_driver_are_accepted_in_any_case() {
    let url = "mongodb://app:pw@h/?authsource=admin&REPLICASET=rs&zlibCompressionLevel=1&servermonitoringmode=poll\
        &srvMaxHosts=0&maxAdaptiveRetries=1&enableOverloadRetargeting=true";
    MongoDb::from_url(url).unwrap();
}
