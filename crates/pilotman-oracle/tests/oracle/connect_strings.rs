//! Tests that the thin driver connects to exactly what a connect string names.

use std::io::Read;
use std::net::TcpListener;

use pilotman_core::{ErrorKind, Locks, Result};
use pilotman_oracle::{Oracle, OracleBackend};
use pilotman_testkit_oracle::{Settings, StandIn};

use crate::common::TEST_TIMEOUT;

/// The resolver rejects a name with an empty label, without a query.
const UNRESOLVABLE_HOST: &str = "a..b";

fn backend(connect_string: &str) -> Result<OracleBackend> {
    let oracle = Oracle::new(connect_string)?.user("pilotman").password("a-password");
    OracleBackend::new(oracle.connect_timeout(TEST_TIMEOUT))
}

async fn check(connect_string: &str) -> Result<()> {
    Locks::new(backend(connect_string)?).check().await
}

#[tokio::test]
async fn service_name_is_not_cut_at_a_hyphen() {
    let shop = StandIn::start_with(Settings { service: "shop".into(), ..Settings::default() }).unwrap();
    let error = check(&format!("{}/shop-test", shop.address())).await.unwrap_err();
    assert!(error.to_string().contains("shop-test"), "{error}");

    let test = StandIn::start_with(Settings { service: "shop-test.eu-1".into(), ..Settings::default() }).unwrap();
    for (start, end) in [("", ""), ("//", ":dedicated/node-1"), ("TCP://", "?expire_time=2")] {
        check(&format!("{start}{}/shop-test.eu-1{end}", test.address())).await.unwrap();
    }
}

#[tokio::test]
async fn tcps_in_upper_case_uses_tls() {
    const TLS_HANDSHAKE_RECORD: u8 = 22;
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let connect_string = format!("TCPS://{}/S", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let mut first_byte = [0];
        listener.accept().unwrap().0.read_exact(&mut first_byte).unwrap();
        first_byte[0]
    });
    assert_eq!(check(&connect_string).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(server.join().unwrap(), TLS_HANDSHAKE_RECORD);
}

#[test]
fn connect_string_that_the_driver_would_misread_is_rejected() {
    for connect_string in ["tpcs://127.0.0.1/S", "ldap://127.0.0.1/S", "127.0.0.1/S hunter2", "127.0.0.1/S)(SID=X"] {
        let error = backend(connect_string).expect_err(connect_string);
        assert!(error.kind() == ErrorKind::Misconfigured && !error.to_string().contains("hunter2"), "{error}");
    }
    for connect_string in ["[::1]:1521/S", "127.0.0.1,[::1]:1;127.0.0.2/S/", "tcps://127.0.0.1/S?wallet_location=/w"] {
        backend(connect_string).expect(connect_string);
    }
}

#[test]
fn panic_of_the_connect_string_parser_is_an_error() {
    let descriptor = "(DESCRIPTION=(TRANSPORT_CONNECT_TIMEOUT=-1)(ADDRESS=(HOST=127.0.0.1)))";
    for connect_string in [descriptor, "п/SERVICE"] {
        assert_eq!(backend(connect_string).unwrap_err().kind(), ErrorKind::Misconfigured);
    }
}

#[tokio::test]
async fn unresolvable_host_does_not_block_the_other_hosts() {
    let stand_in = StandIn::start().unwrap();
    let address = stand_in.address();
    check(&format!("{UNRESOLVABLE_HOST},{address}/STANDIN")).await.unwrap();
    check(&format!("{address},{UNRESOLVABLE_HOST},[::1]:{}/STANDIN", address.port())).await.unwrap();

    let lists = [UNRESOLVABLE_HOST, "127.0.0.1"]
        .map(|host| format!("(ADDRESS_LIST=(LOAD_BALANCE=ON)(ADDRESS=(HOST={host})(PORT={})))", address.port()))
        .concat();
    let descriptor = |options| format!("(DESCRIPTION={options}{lists}(CONNECT_DATA=(SERVICE_NAME=STANDIN)))");
    check(&descriptor("")).await.unwrap();
    // Without failover, only the first address may be used.
    assert_eq!(check(&descriptor("(FAILOVER=OFF)")).await.unwrap_err().kind(), ErrorKind::Unavailable);
}
