//! Test helpers for creating containers and clients, and for waiting on conditions.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use pilotman_azure::azure_core::http::{StatusCode, Url};
use pilotman_azure::azure_storage_blob::models::{BlobClientGetPropertiesResultHeaders, LeaseState};
use pilotman_azure::azure_storage_blob::{BlobClient, BlobContainerClient};
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_testkit::servers::azurite::{KEY, endpoint_of};
use pilotman_testkit::servers::shared;
pub(crate) use pilotman_testkit::wait::{until_async as wait_until, with_timeout};

use crate::shared::account_sas;

/// The timeout of a wait that must report contention. Without an answer in that time, it reports an outage.
pub(crate) const CONTENDED_WAIT: Duration = Duration::from_secs(5);

/// Returns the endpoint of the Azurite that all tests share.
pub(crate) fn azurite() -> String {
    endpoint_of(shared("azurite").unwrap().url()).expect("the URL contains the endpoint").to_owned()
}

/// Returns a name that is unique on the server.
pub(crate) fn unique(name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{name}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns options that use the account key and create a missing container.
pub(crate) fn options(endpoint: &str, container: &str) -> AzureBlob {
    key_options(endpoint, container).create_container(true)
}

/// Returns options that use the account key and don't create the container.
pub(crate) fn key_options(endpoint: &str, container: &str) -> AzureBlob {
    AzureBlob::endpoint(endpoint, container).unwrap().account_key(KEY).unwrap()
}

/// Returns options with a SAS that has these permissions.
pub(crate) fn sas_options(endpoint: &str, container: &str, rights: &str) -> AzureBlob {
    AzureBlob::endpoint(endpoint, container).unwrap().sas(account_sas(rights, Duration::from_secs(3600))).unwrap()
}

/// Creates a `Locks` with these options.
pub(crate) fn locks_with(azure: AzureBlob) -> Locks {
    pilotman_testkit::locks!(AzureBackend::new(azure).unwrap())
}

/// Creates a `Locks` with these options and a manual clock.
pub(crate) fn locks_with_clock(clock: &Arc<ManualClock>, azure: AzureBlob) -> Locks {
    Locks::builder(AzureBackend::new(azure).unwrap()).clock(clock.clone()).build()
}

/// Creates a `Locks` for this container.
pub(crate) fn locks(endpoint: &str, container: &str) -> Locks {
    locks_with(options(endpoint, container))
}

/// Returns an SDK client of a container, with all permissions.
pub(crate) fn sdk(endpoint: &str, container: &str) -> BlobContainerClient {
    let mut url = Url::parse(&format!("{endpoint}/{container}")).unwrap();
    url.set_query(Some(&account_sas("rwdlac", Duration::from_secs(3600))));
    BlobContainerClient::new(url, None, None).unwrap()
}

/// Creates a container, and returns its client and name.
pub(crate) async fn new_container(endpoint: &str, name: &str) -> (BlobContainerClient, String) {
    let name = unique(name);
    let client = sdk(endpoint, &name);
    client.create(None).await.expect("a container");
    (client, name)
}

/// Sending a duration on this channel advances the test clock by that much.
pub(crate) type Skip = mpsc::Sender<Duration>;

/// Returns a clock that follows the system clock, and can skip ahead so that a test need not wait for leases.
pub(crate) fn clock() -> (Arc<ManualClock>, Skip) {
    const TICK: Duration = Duration::from_millis(5);
    let (clock, (skip, skipped)) = (ManualClock::new(), mpsc::channel());
    let ticking = clock.clone();
    std::thread::spawn(move || {
        let mut last = Instant::now();
        loop {
            let skipped = match skipped.recv_timeout(TICK) {
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                skipped => skipped.unwrap_or_default(),
            };
            let now = Instant::now();
            ticking.advance(now - last + skipped);
            last = now;
        }
    });
    (clock, skip)
}

/// Returns the lease state of a blob, or `None` if it doesn't exist.
pub(crate) async fn lease_state(blob: &BlobClient) -> Option<LeaseState> {
    match blob.get_properties(None).await {
        Ok(properties) => properties.lease_state().unwrap(),
        Err(error) if error.http_status() == Some(StatusCode::NotFound) => None,
        Err(error) => panic!("{error}"),
    }
}
