//! Runs the conformance suite on MinIO. With `--include-ignored`, it also runs with a user's own `ObjectStore`.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use object_store::RetryConfig;
use object_store::aws::AmazonS3Builder;
use pilotman_conformance::UnderTest;
use pilotman_s3::S3;
use pilotman_testkit::servers::{is_skipped, minio, shared};

fn own_store(port: u16, prefix: &str) -> S3 {
    let store = AmazonS3Builder::new()
        .with_endpoint(format!("http://127.0.0.1:{port}"))
        .with_allow_http(true)
        .with_bucket_name(minio::BUCKET)
        .with_access_key_id(minio::KEY_ID)
        .with_secret_access_key(minio::SECRET)
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
    S3::object_store(Arc::new(store.build().unwrap())).prefix(prefix)
}

fn on_minio(name: &str, options: fn(u16, &str) -> S3) -> UnderTest {
    // A place is `PORT-UNIQUE`. For a listing it has no port, and the backend is never used.
    let connect = move |place: &str| {
        let port = place.split_once('-').map_or(1, |(port, _)| port.parse().unwrap());
        options(port, place).into_backend().unwrap()
    };
    UnderTest::new(name, connect)
        .each_case(|| {
            let port = minio::port_of(shared("minio").unwrap().url()).unwrap();
            (format!("{port}-{}", pilotman_testkit::unique()), Box::new(()) as Box<dyn Any>)
        })
        .short_lease(Duration::from_secs(3))
        .names(100)
        .waiters(200)
        .settle(Duration::from_millis(400))
}

fn main() -> std::process::ExitCode {
    let all = [
        on_minio("s3", |port, prefix| S3::from_url(&minio::url(port, prefix)).unwrap()),
        on_minio("s3-own-store", own_store).async_only().full_tier_only(),
    ];
    pilotman_conformance::main_all(all.into_iter().filter(|_| !is_skipped("minio")))
}
