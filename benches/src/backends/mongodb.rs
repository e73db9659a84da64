//! MongoDB: the bare conditional writes, with pilotman's write concern.

use pilotman::mongodb::mongodb::bson::{Document, doc};
use pilotman::mongodb::mongodb::{self, Collection};
use pilotman_testkit::servers::mongodb::{DATABASE, Mongod};

use super::record;
use crate::figure::{BARE, Figure};
use crate::workload::Client;
use crate::workload::Workload::Pair;
use crate::{Options, Result};

struct Bare {
    collection: Collection<Document>,
    version: i64,
}

impl Bare {
    async fn write(&mut self) -> Result<()> {
        let condition = doc! { "_id": "bare", "version": self.version };
        self.version += 1;
        let change = doc! { "$set": { "version": self.version, "body": record(self.version.unsigned_abs()) } };
        match self.collection.update_one(condition, change).await?.modified_count {
            1 => Ok(()),
            _ => Err("the bare write's condition failed".into()),
        }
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
    let server = Mongod::start_primary(&[])?;
    let mut comparison = Pair.compare(&server.url()).await?;
    let url = format!("{}&w=majority&journal=true&retryWrites=false", server.url());
    let collection: Collection<Document> =
        mongodb::Client::with_uri_str(url).await?.database(DATABASE).collection("bare");
    collection.insert_one(doc! { "_id": "bare", "version": 0_i64 }).await?;
    Pair.add(&mut comparison, BARE, vec![Bare { collection, version: 0 }]);
    comparison.run(options).await
}
