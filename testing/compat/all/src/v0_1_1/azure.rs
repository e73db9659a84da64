//! What 0.1.1 added to `pilotman-azure`.

use compat_support::{future, implements, typed};
use pilotman::azure::azure_core::Bytes;
use pilotman::azure::azure_storage_blob::BlobClient;
use pilotman::azure::azure_storage_blob::models::BlockBlobClientUploadOptions;
use pilotman::azure::{AzureBackend, AzureBlob};
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::RecordStore;
use pilotman_core::{Fence, Result};

pub fn azure_backend() {
    implements!(AzureBackend: RecordStore);
}

pub fn azure_blob() {
    let _: fn(&str) -> Result<AzureBlob> = AzureBlob::from_url;
}

pub fn azure_blob_account_key_from(this: AzureBlob, source: impl Fn() -> Result<String> + Send + Sync + 'static) {
    typed::<AzureBlob>(AzureBlob::account_key_from(this, source));
}

pub fn azure_blob_ca_from(this: AzureBlob, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) {
    typed::<AzureBlob>(AzureBlob::ca_from(this, source));
}

pub fn azure_blob_sas_from(this: AzureBlob, source: impl Fn() -> Result<String> + Send + Sync + 'static) {
    typed::<AzureBlob>(AzureBlob::sas_from(this, source));
}

const _: UrlFormat = pilotman::azure::URL_FORMAT;

pub fn fence_upload(
    blob: &BlobClient,
    fence: &Fence,
    content: impl Into<Bytes> + Send,
    options: Option<BlockBlobClientUploadOptions<'_>>,
) {
    future::<Result<()>>(pilotman::azure::fence::upload(blob, fence, content, options));
}
