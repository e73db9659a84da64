//! MinIO: the bare conditional writes.

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::{ObjectStore, PutMode};
use pilotman_testkit::servers::minio::{self, BUCKET, KEY_ID, Minio, SECRET};

use super::record;
use crate::figure::{BARE, Figure};
use crate::workload::Client;
use crate::workload::Workload::Pair;
use crate::{Options, Result};

struct Bare {
    store: AmazonS3,
    condition: PutMode,
    version: u64,
}

impl Bare {
    async fn write(&mut self) -> Result<()> {
        self.version += 1;
        let (body, condition) = (record(self.version).into(), self.condition.clone().into());
        self.condition = PutMode::Update(self.store.put_opts(&"bare".into(), body, condition).await?.into());
        Ok(())
    }
}

impl Client for Bare {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.write().await?;
        work.await;
        self.write().await
    }
}

pub(crate) async fn pair(options: Options) -> Result<Vec<Figure>> {
    let server = Minio::start()?;
    let mut comparison = Pair.compare(&minio::url(server.port(), "")).await?;
    let store = AmazonS3Builder::new()
        .with_endpoint(format!("http://127.0.0.1:{}", server.port()))
        .with_allow_http(true)
        .with_bucket_name(BUCKET)
        .with_access_key_id(KEY_ID)
        .with_secret_access_key(SECRET)
        .build()?;
    Pair.add(&mut comparison, BARE, vec![Bare { store, condition: PutMode::Create, version: 0 }]);
    comparison.run(options).await
}
