//! Tests that the thin driver connects to exactly what a connect string names.

use std::io::Read;
use std::net::{SocketAddr, TcpListener};

use pilotman_core::{ErrorKind, Locks, Result};
use pilotman_oracle::{Oracle, OracleBackend};
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::harness;
use pilotman_testkit_oracle::{Settings, StandIn};

use crate::common::TEST_TIMEOUT;

/// The resolver rejects a name with an empty label, without a query.
const UNRESOLVABLE_HOST: &str = "a..b";
const SCRATCH: &str = env!("CARGO_TARGET_TMPDIR");

fn new_directory(name: &str) -> String {
    let directory = format!("{SCRATCH}/oracle-{name}-{}", std::process::id());
    std::fs::create_dir_all(&directory).unwrap();
    directory
}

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

/// Returns whether the client that `options` gives for an address starts with a TLS handshake.
async fn uses_tls(options: impl FnOnce(SocketAddr) -> Oracle) -> bool {
    const TLS_HANDSHAKE_RECORD: u8 = 22;
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let oracle = options(listener.local_addr().unwrap()).user("pilotman").password("a-password");
    let server = std::thread::spawn(move || {
        let mut first_byte = [0];
        listener.accept().unwrap().0.read_exact(&mut first_byte).unwrap();
        first_byte[0]
    });
    let locks = Locks::new(OracleBackend::new(oracle.connect_timeout(TEST_TIMEOUT)).unwrap());
    assert_eq!(locks.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
    server.join().unwrap() == TLS_HANDSHAKE_RECORD
}

#[tokio::test]
async fn tcps_in_upper_case_uses_tls() {
    assert!(uses_tls(|address| Oracle::new(format!("TCPS://{address}/S")).unwrap()).await);
    assert!(!uses_tls(|address| Oracle::new(format!("{address}/S")).unwrap()).await);
}

#[tokio::test]
async fn tcps_in_upper_case_behind_an_alias_uses_tls() {
    const TEST: &str = "connect_strings::tcps_in_upper_case_behind_an_alias_uses_tls";
    // The driver finds `tnsnames.ora` only through `TNS_ADMIN`, so a child process runs the test.
    let Some(directory) = std::env::var("TNS_ADMIN").ok().filter(|path| path.starts_with(SCRATCH)) else {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.args(harness::only(TEST)).env("TNS_ADMIN", new_directory("alias")).output().unwrap();
        return assert!(output.status.success(), "{output:?}");
    };
    let alias = |address| {
        std::fs::write(format!("{directory}/tnsnames.ora"), format!("SECURE = TCPS://{address}/S\n")).unwrap();
        Oracle::new("SECURE").unwrap()
    };
    assert!(uses_tls(alias).await);
}

#[tokio::test]
async fn wallet_turns_tls_on() {
    let wallet = new_directory("wallet");
    let certificates = Certificates::make(wallet.as_ref()).unwrap();
    std::fs::copy(certificates.ca, format!("{wallet}/ewallet.pem")).unwrap();
    assert!(uses_tls(|address| Oracle::new(format!("{address}/S")).unwrap().wallet(&wallet)).await);
    assert!(uses_tls(|address| Oracle::from_url(&format!("oracle://{address}/S?wallet={wallet}")).unwrap()).await);
}

#[test]
fn wallet_is_refused_beside_a_request_for_plain_tcp() {
    let with_wallet = |connect_string: &str| OracleBackend::new(Oracle::new(connect_string)?.wallet("/w"));
    let descriptor = |protocol| format!("(DESCRIPTION=(ADDRESS=(PROTOCOL={protocol})(HOST=127.0.0.1)(PORT=1)))");
    with_wallet(&descriptor("TCPS")).unwrap();
    for error in [
        with_wallet("tcp://127.0.0.1/S").unwrap_err(),
        with_wallet(&descriptor("TCP")).unwrap_err(),
        Oracle::from_url("oracle://127.0.0.1/S?wallet=/w&tls=false").and_then(OracleBackend::new).unwrap_err(),
    ] {
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("wallet"), "{error}");
    }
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
