//! Tests valid and invalid logins through the real driver, with and without TLS.

use crate::common::{TIMEOUT, config, connect_with, error_number, query_int, query_text};
use pilotman_testkit_mssql::{Encryption, SqlError, StandIn};
use tiberius::{AuthMethod, Config, EncryptionLevel};

fn tls_config(server: &StandIn, level: EncryptionLevel) -> Config {
    let mut config = config(server);
    config.trust_cert_ca(server.ca_file().to_str().expect("a path").to_owned());
    config.encryption(level);
    config
}

#[tokio::test]
async fn a_password_is_checked() {
    let server = StandIn::builder().user("other", "p;w'ö😀\"", &[]).start().unwrap();
    let mut good = config(&server);
    good.authentication(AuthMethod::sql_server("OTHER", "p;w'ö😀\""));
    let mut driver = connect_with(good).await.unwrap();
    assert_eq!(query_text(&mut driver, "SELECT SUSER_SNAME()").await, "other");
    for (user, password) in [("other", "P;w'ö😀\""), ("other", ""), ("nobody", "x"), ("", "")] {
        let mut bad = config(&server);
        bad.authentication(AuthMethod::sql_server(user, password));
        assert_eq!(error_number(connect_with(bad).await), 18456, "{user}");
    }
    assert!(server.wait_until(TIMEOUT, |server| server.sessions().len() == 1));
}

#[tokio::test]
async fn an_access_token_is_checked() {
    let server = StandIn::builder().token("eyJ0.good.token", "app@example.org").start().unwrap();
    let mut good = tls_config(&server, EncryptionLevel::Required);
    good.authentication(AuthMethod::aad_token("eyJ0.good.token"));
    let mut driver = connect_with(good).await.unwrap();
    assert_eq!(query_text(&mut driver, "SELECT SUSER_SNAME()").await, "app@example.org");
    let mut bad = tls_config(&server, EncryptionLevel::Required);
    bad.authentication(AuthMethod::aad_token("eyJ0.other.token"));
    assert_eq!(error_number(connect_with(bad).await), 18456);
    // The token must not appear in the statement log.
    assert!(!format!("{:?}", server.statements()).contains("good.token"));
}

#[tokio::test]
async fn database_must_exist_and_be_accessible() {
    let server = StandIn::builder().database("secret").user("guest", "x", &["locks"]).start().unwrap();
    let mut unknown = config(&server);
    unknown.database("nothing");
    assert_eq!(error_number(connect_with(unknown).await), 4060);
    let mut denied = config(&server);
    denied.authentication(AuthMethod::sql_server("guest", "x"));
    denied.database("secret");
    assert_eq!(error_number(connect_with(denied).await), 4060);
    let mut allowed = config(&server);
    allowed.authentication(AuthMethod::sql_server("guest", "x"));
    let mut driver = connect_with(allowed).await.unwrap();
    assert_eq!(query_text(&mut driver, "SELECT DB_NAME()").await, "locks");
    // The same name in two databases refers to two different locks.
    let mut other = config(&server);
    other.database("secret");
    let mut other = connect_with(other).await.unwrap();
    assert_eq!(crate::common::lock(&mut driver, "x", "Exclusive", 0).await, 0);
    assert_eq!(crate::common::lock(&mut other, "x", "Exclusive", 0).await, 0);
}

#[tokio::test]
async fn logins_can_be_refused_or_redirected() {
    let server = StandIn::start().unwrap();
    let busy = SqlError::new(40613, "Database 'locks' on server 'x' is not currently available.").class(17);
    server.fail_logins(Some(busy));
    assert_eq!(error_number(connect_with(config(&server)).await), 40613);
    server.fail_logins(None);
    server.route(Some(("other.example".to_owned(), 1444)));
    match connect_with(config(&server)).await {
        Err(tiberius::error::Error::Routing { host, port }) => {
            assert_eq!((host.as_str(), port), ("other.example", 1444))
        }
        other => panic!("{other:?}"),
    }
    server.route(None);
    connect_with(config(&server)).await.unwrap();
}

#[tokio::test]
async fn every_kind_of_encryption_works_with_the_driver() {
    let cases = [
        // The server's setting, the client's setting, whether the login succeeds, and whether all traffic is encrypted.
        (Encryption::NotSupported, EncryptionLevel::NotSupported, true, false),
        (Encryption::NotSupported, EncryptionLevel::Required, false, false),
        (Encryption::Off, EncryptionLevel::NotSupported, true, false),
        (Encryption::Off, EncryptionLevel::Off, true, false),
        (Encryption::Off, EncryptionLevel::On, true, true),
        (Encryption::Off, EncryptionLevel::Required, true, true),
        (Encryption::On, EncryptionLevel::Off, true, true),
        (Encryption::Required, EncryptionLevel::On, true, true),
        (Encryption::Required, EncryptionLevel::Required, true, true),
        (Encryption::Off, EncryptionLevel::Strict, true, true),
    ];
    for (setting, level, works, encrypted) in cases {
        let server = StandIn::builder().encryption(setting).start().unwrap();
        let result =
            tokio::time::timeout(TIMEOUT, connect_with(tls_config(&server, level))).await.expect("should not hang");
        assert_eq!(result.is_ok(), works, "{setting:?} {level:?}: {:?}", result.err());
        if let Ok(mut driver) = result {
            assert_eq!(server.sessions()[0].encrypted, encrypted, "{setting:?} {level:?}");
            assert_eq!(query_int(&mut driver, "SELECT 7").await, 7);
            assert_eq!(crate::common::lock(&mut driver, "x", "Exclusive", 0).await, 0);
            // More than one packet in both directions.
            let long = "x".repeat(20_000);
            let row = driver.query("SELECT @P1", &[&long]).await.unwrap().into_row().await.unwrap().unwrap();
            assert_eq!(row.get::<&str, _>(0), Some(long.as_str()));
        }
    }
}

#[tokio::test]
async fn certificate_from_an_untrusted_ca_is_rejected() {
    let (server, other) = (StandIn::start().unwrap(), StandIn::start().unwrap());
    let mut config = config(&server);
    config.encryption(EncryptionLevel::Required);
    config.trust_cert_ca(other.ca_file().to_str().unwrap().to_owned());
    let refused = tokio::time::timeout(TIMEOUT, connect_with(config)).await.expect("should not hang");
    assert!(refused.is_err());
    assert!(server.wait_until(TIMEOUT, |server| server.sessions().is_empty()));
}

#[tokio::test]
async fn driver_accepts_the_ado_string() {
    let server = StandIn::start().unwrap();
    let config = Config::from_ado_string(&server.ado()).unwrap();
    let mut driver = connect_with(config).await.unwrap();
    assert_eq!(query_int(&mut driver, "SELECT 1").await, 1);
    assert!(server.url().starts_with("mssql://pilotman:"));
}
