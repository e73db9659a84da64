//! Compares an uncontended acquire and release with bare lease requests, in alternating rounds.

use std::time::{Duration, Instant};

use pilotman_azure::azure_core::credentials::Secret;
use pilotman_azure::azure_core::hmac::hmac_sha256;
use pilotman_azure::azure_core::http::{RequestContent, Url};
use pilotman_azure::azure_core::time::{OffsetDateTime, to_rfc3339};
use pilotman_azure::azure_storage_blob::models::BlobClientAcquireLeaseResultHeaders;
use pilotman_azure::azure_storage_blob::{BlobClient, BlobContainerClient};
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_bench::{Failure, figure, median};
use pilotman_core::{Locks, Mutex, Release};
use pilotman_testkit::servers::azurite::{ACCOUNT, Azurite, CONTAINER, KEY, Mode};
use tokio::runtime::Runtime;

/// A *pair* is an acquire and its release. Rounds are short, so that other work on the machine disturbs few of them.
const PAIRS_PER_ROUND: u32 = 20;
/// The lease duration for pilotman and the baseline, in seconds.
const LEASE: i32 = 30;

pub(crate) fn measure(rounds: usize) -> Result<(), Failure> {
    let server = Azurite::start(Mode::Plain)?;
    let endpoint = server.endpoint();
    let runtime = Runtime::new()?;
    // Measure in a spawned task, like a real caller, and not on the `block_on` thread.
    runtime.block_on(async { tokio::spawn(measure_single_task(endpoint, rounds)).await? })
}

/// Creates an SDK client with a shared access signature (SAS). Pilotman and the baseline use the same configuration.
fn client(endpoint: &str) -> Result<BlobContainerClient, Failure> {
    let version = "2019-12-12";
    let expiry = to_rfc3339(&(OffsetDateTime::now_utc() + Duration::from_secs(3600)).replace_nanosecond(0)?);
    let string_to_sign = format!("{ACCOUNT}\nrwdlac\nb\nsco\n\n{expiry}\n\n\n{version}\n");
    let signature = hmac_sha256(&string_to_sign, &Secret::new(KEY))?;
    let sas_parameters =
        [("sv", version), ("ss", "b"), ("srt", "sco"), ("sp", "rwdlac"), ("se", &expiry), ("sig", &signature)];
    let url = Url::parse_with_params(&format!("{endpoint}/{CONTAINER}"), sas_parameters)?;
    Ok(BlobContainerClient::new(url, None, None)?)
}

async fn measure_single_task(endpoint: String, rounds: usize) -> Result<(), Failure> {
    let container = client(&endpoint)?;
    container.create(None).await?;
    let blob = container.blob_client("bare");
    blob.upload(RequestContent::from(Vec::new()), None).await?;
    // The locks of `kept` leave their blobs in place. Those of `made` create their blob on each acquire, and delete it
    // on release.
    let kept = Locks::new(AzureBackend::new(AzureBlob::container_client(client(&endpoint)?).keep_blobs(true))?);
    let made = Locks::new(AzureBackend::new(AzureBlob::container_client(client(&endpoint)?))?);
    let (kept_mutex, made_mutex, fenced_mutex) =
        (kept.mutex("kept"), made.mutex("made"), kept.mutex("token").fenced()?);
    let (mut bare_us, mut pair, mut pair_made, mut fenced) =
        (Vec::new(), Comparison::default(), Comparison::default(), Comparison::default());
    for round in 0..=rounds {
        let start = Instant::now();
        for _ in 0..PAIRS_PER_ROUND {
            bare_lease(&blob).await?;
        }
        let bare = micros_per_pair(start);
        let start = Instant::now();
        for _ in 0..PAIRS_PER_ROUND {
            acquire_and_release(&kept_mutex).await?;
        }
        let kept_us = micros_per_pair(start);
        let start = Instant::now();
        for _ in 0..PAIRS_PER_ROUND {
            acquire_and_release(&made_mutex).await?;
        }
        let made_us = micros_per_pair(start);
        let start = Instant::now();
        for _ in 0..PAIRS_PER_ROUND {
            check_released(fenced_mutex.acquire().await?.release().await?)?;
        }
        let fenced_us = micros_per_pair(start);
        // The first round is a warm-up.
        if round > 0 {
            bare_us.push(bare);
            pair.add(kept_us, bare);
            pair_made.add(made_us, bare);
            fenced.add(fenced_us, bare);
        }
    }
    figure("pair-bare", median(&bare_us), "µs");
    pair.report("pair");
    pair_made.report("pair-made");
    fenced.report("pair-fenced");
    kept.close().await;
    made.close().await;
    Ok(())
}

async fn bare_lease(blob: &BlobClient) -> Result<(), Failure> {
    let response = blob.acquire_lease(LEASE, None).await?;
    let id = response.lease_id()?.ok_or("the response contains no lease id")?;
    blob.release_lease(id, None).await?;
    Ok(())
}

async fn acquire_and_release(mutex: &Mutex) -> Result<(), Failure> {
    check_released(mutex.acquire().await?.release().await?)
}

fn check_released(release: Release) -> Result<(), Failure> {
    match release {
        Release::Released => Ok(()),
        Release::AlreadyLost(reason) => Err(format!("the lock was lost: {reason:?}").into()),
    }
}

/// Per-round times of pilotman, and their ratios to the bare requests.
#[derive(Default)]
struct Comparison {
    ours: Vec<f64>,
    ratios: Vec<f64>,
}

impl Comparison {
    fn add(&mut self, ours: f64, bare: f64) {
        self.ours.push(ours);
        self.ratios.push(ours / bare);
    }

    fn report(&self, prefix: &str) {
        figure(prefix, median(&self.ratios), "×");
        figure(&format!("{prefix}-pilotman"), median(&self.ours), "µs");
    }
}

fn micros_per_pair(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e6 / f64::from(PAIRS_PER_ROUND)
}
