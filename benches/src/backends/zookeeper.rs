//! ZooKeeper: the bare requests of the lock recipe.

use pilotman_testkit::servers::zookeeper::ZooKeeper;
use zookeeper_client::{Acls, CreateMode};

use crate::figure::{BARE, Figure};
use crate::workload::Client;
use crate::workload::Workload::Pair;
use crate::{Options, Result};

impl Client for zookeeper_client::Client {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let mode = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        let (_, number) = self.create("/bare/lock-", b"", &mode).await?;
        if self.list_children("/bare").await?.len() != 1 {
            return Err("the bare node is already in use".into());
        }
        work.await;
        Ok(self.delete(&format!("/bare/lock-{number}"), None).await?)
    }
}

pub(crate) async fn pair(options: Options) -> Result<Vec<Figure>> {
    let server = ZooKeeper::start(&[])?;
    let mut comparison = Pair.compare(&server.url()).await?;
    let client = zookeeper_client::Client::connect(&server.address()).await?;
    client.create("/bare", b"", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
    Pair.add(&mut comparison, BARE, vec![client]);
    comparison.run(options).await
}
