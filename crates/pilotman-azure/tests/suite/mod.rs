//! Sets up the conformance suite for Azurite.

use std::any::Any;
use std::time::{Duration, Instant};

use azure_core::http::Url;
use azure_storage_blob::BlobContainerClient;
use azure_storage_blob::models::{
    BlobClientBreakLeaseOptions, BlobContainerClientListBlobsOptions, BlobItem, LeaseState, ListBlobsIncludeItem,
};
use futures_util::TryStreamExt;
use pilotman_azure::{AzureBackend, AzureBlob, azure_core, azure_storage_blob};
use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::{NameRule, Primitive};
use pilotman_testkit::servers::azurite::{ACCOUNT, KEY, endpoint_of};
use pilotman_testkit::servers::{is_available, shared};
use tokio::runtime::Runtime;

use crate::shared::account_sas;

/// How requests are authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    SharedKey,
    Sas,
}

/// Longer than any case takes.
const SAS_VALIDITY: Duration = Duration::from_secs(4 * 60 * 60);

/// Returns the endpoint for `namespace`, a container name of the form `p<port>-<random>`.
fn endpoint(namespace: &str) -> String {
    let port =
        namespace.strip_prefix('p').and_then(|rest| rest.split('-').next()).and_then(|port| port.parse::<u16>().ok());
    // Before the server starts, the suite only reads the capabilities of the backend, so a dummy port will do.
    format!("http://127.0.0.1:{}/{ACCOUNT}", port.unwrap_or(1))
}

fn connect(namespace: &str, access: Access, rule: NameRule) -> AzureBackend {
    let azure = AzureBlob::endpoint(&endpoint(namespace), namespace).expect("a valid endpoint");
    let azure = match access {
        Access::SharedKey => azure.account_key(KEY).expect("a valid key"),
        Access::Sas => azure.sas(account_sas("rwdlc", SAS_VALIDITY)).expect("a valid SAS"),
    };
    let azure = azure.names(rule).create_container(true).lease(AzureBackend::LONGEST_LEASE).expect("a valid lease");
    AzureBackend::new(azure.connect_timeout(Duration::from_secs(30))).expect("valid options")
}

/// A direct SDK client for setup and checks.
struct Admin {
    runtime: Runtime,
    container: BlobContainerClient,
}

impl Admin {
    fn new(namespace: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut url = Url::parse(&format!("{}/{namespace}", endpoint(namespace))).unwrap();
        url.set_query(Some(&account_sas("rwdlc", SAS_VALIDITY)));
        let container = runtime.block_on(async { BlobContainerClient::new(url, None, None) }).unwrap();
        Self { runtime, container }
    }

    fn blobs(&self) -> Vec<BlobItem> {
        let options = BlobContainerClientListBlobsOptions {
            include: Some(vec![ListBlobsIncludeItem::Metadata]),
            ..Default::default()
        };
        self.runtime.block_on(async {
            let mut pages = self.container.list_blobs(Some(options)).unwrap().into_pages();
            let mut found = Vec::new();
            while let Some(page) = pages.try_next().await.unwrap() {
                found.extend(page.into_model().unwrap().blob_items);
            }
            found
        })
    }
}

/// Returns the setup for Azurite, or `None` if its tests are skipped.
pub(crate) fn azurite(name: &'static str, access: Access, rule: NameRule) -> Option<UnderTest> {
    let under_test = in_containers(UnderTest::new(name, move |namespace| connect(namespace, access, rule)))?;
    Some(under_test.short_lease(AzureBackend::SHORTEST_LEASE).lose(break_lease).leak_check(check_leftovers))
}

/// Returns the setup for `locking=etag`, or `None` if the tests of Azurite are skipped.
pub(crate) fn etags() -> Option<UnderTest> {
    let connect = |namespace: &str| {
        let azure = AzureBlob::endpoint(&endpoint(namespace), namespace).expect("a valid endpoint");
        AzureBackend::new(azure.account_key(KEY).expect("a valid key").etag_locking(true)).expect("valid options")
    };
    let under_test = in_containers(UnderTest::new("azure-etag", connect))?;
    Some(under_test.short_lease(Duration::from_secs(3)).waiters(200).settle(Duration::from_millis(400)))
}

/// Gives each case a container of its own.
fn in_containers(under_test: UnderTest) -> Option<UnderTest> {
    if !is_available("azurite") {
        return None;
    }
    let under_test = under_test
        .each_case(move || {
            let shared = shared("azurite").expect("azurite");
            let endpoint =
                Url::parse(endpoint_of(shared.url()).expect("the URL contains the endpoint")).expect("a valid URL");
            let random = azure_core::Uuid::new_v4().simple().to_string();
            let namespace = format!("p{}-{}", endpoint.port().expect("the URL has a port"), &random[..12]);
            let admin = Admin::new(&namespace);
            admin.runtime.block_on(admin.container.create(None)).expect("a container");
            (namespace, Box::new(()) as Box<dyn Any>)
        })
        // Scale down the load test, and give waiters more time to queue: Azurite serves one request at a time, and each
        // can take tens of milliseconds on a busy machine.
        .names(40)
        .waiters(300)
        .settle(Duration::from_millis(300))
        .clean_up(|namespace| {
            let admin = Admin::new(namespace);
            admin.runtime.block_on(admin.container.delete(None)).expect("the container is deleted");
        });
    Some(under_test)
}

/// Breaks the lease, as an administrator would.
fn break_lease(hold: &LoseHold<'_>) -> bool {
    if hold.primitive != Primitive::Mutex {
        return false;
    }
    let admin = Admin::new(hold.place);
    let options = BlobClientBreakLeaseOptions { break_period: Some(0), ..Default::default() };
    admin
        .runtime
        .block_on(admin.container.blob_client(hold.physical).break_lease(Some(options)))
        .expect("the lease is broken");
    true
}

/// Checks that no blob is leased, and that only blobs with a token counter or a record remain.
fn check_leftovers(namespace: &str) {
    let (admin, start) = (Admin::new(namespace), Instant::now());
    let is_leftover = |blob: &BlobItem| {
        let leased = blob.properties.as_ref().and_then(|found| found.lease_state) == Some(LeaseState::Leased);
        let metadata = blob.metadata.as_ref().and_then(|metadata| metadata.values.as_ref());
        let has_metadata = |name: &str| metadata.is_some_and(|values| values.contains_key(name));
        leased || !has_metadata("pilotman_token") && !has_metadata("record")
    };
    loop {
        let leftovers: Vec<_> = admin.blobs().into_iter().filter(is_leftover).filter_map(|blob| blob.name).collect();
        if leftovers.is_empty() {
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(20), "left behind: {leftovers:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
