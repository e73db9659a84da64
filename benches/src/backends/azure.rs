//! Azure's emulator: the bare lease requests, on a blob that stays.

use std::time::Duration;

use pilotman::Locks;
use pilotman_azure::azure_core::credentials::Secret;
use pilotman_azure::azure_core::hmac::hmac_sha256;
use pilotman_azure::azure_core::http::{RequestContent, Url};
use pilotman_azure::azure_core::time::{OffsetDateTime, to_rfc3339};
use pilotman_azure::azure_storage_blob::models::BlobClientAcquireLeaseResultHeaders;
use pilotman_azure::azure_storage_blob::{BlobClient, BlobContainerClient};
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_testkit::servers::azurite::{ACCOUNT, Azurite, CONTAINER, KEY, Mode};

use crate::figure::{BARE, Figure, PILOTMAN};
use crate::workload::Workload::Pair;
use crate::workload::{Client, Pilotman};
use crate::{Options, Result};

const LEASE_SECONDS: i32 = 30;

impl Client for BlobClient {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let id = self.acquire_lease(LEASE_SECONDS, None).await?.lease_id()?.ok_or("the response has no lease id")?;
        work.await;
        self.release_lease(id, None).await?;
        Ok(())
    }
}

/// Creates an SDK client with a shared access signature.
fn client(endpoint: &str) -> Result<BlobContainerClient> {
    let version = "2019-12-12";
    let expiry = to_rfc3339(&(OffsetDateTime::now_utc() + Duration::from_secs(3600)).replace_nanosecond(0)?);
    let string_to_sign = format!("{ACCOUNT}\nrwdlac\nb\nsco\n\n{expiry}\n\n\n{version}\n");
    let signature = hmac_sha256(&string_to_sign, &Secret::new(KEY))?;
    let parameters =
        [("sv", version), ("ss", "b"), ("srt", "sco"), ("sp", "rwdlac"), ("se", &expiry), ("sig", &signature)];
    Ok(BlobContainerClient::new(Url::parse_with_params(&format!("{endpoint}/{CONTAINER}"), parameters)?, None, None)?)
}

pub(crate) async fn pair(options: Options) -> Result<Vec<Figure>> {
    let server = Azurite::start(Mode::Plain)?;
    let container = client(&server.endpoint())?;
    container.create(None).await?;
    let blob = container.blob_client("bare");
    blob.upload(RequestContent::from(Vec::new()), None).await?;
    let backend = AzureBackend::new(AzureBlob::container_client(client(&server.endpoint())?).keep_blobs(true))?;
    let mut comparison = Pair.comparison();
    let locks = Locks::builder().use_backend(backend).build()?;
    Pair.add(&mut comparison, PILOTMAN, vec![Pilotman(locks, "invoice".to_owned())]);
    Pair.add(&mut comparison, BARE, vec![blob]);
    comparison.run(options).await
}
