//! Reads many nodes at once.

use futures_util::future::{join_all, try_join_all};
use zookeeper_client::{Client, Error as DriverError};

use crate::connection::multi_read::{Node, multi_read};
use crate::session::state::Session;

/// The maximum number of nodes in one request.
const BATCH_NODES: usize = 128;
/// The maximum total size of the paths in one request. By default, a server closes the connection if a request reaches
/// 1 MiB.
const BATCH_BYTES: usize = 128 * 1024;

/// Returns one result for each path. The outer result is an error only if a request itself fails.
pub(crate) async fn read(session: &Session, paths: &[String]) -> Result<Vec<Node>, DriverError> {
    if !session.has_multi_read() {
        return read_each(&session.client, paths).await;
    }
    let longest_path = session.client.path().len() + paths.iter().map(String::len).max().unwrap_or(0);
    let batch_size = (BATCH_BYTES / longest_path.max(1)).clamp(1, BATCH_NODES);
    let batches = paths.chunks(batch_size).map(|batch| multi_read(&session.client, batch));
    Ok(try_join_all(batches).await?.into_iter().flatten().collect())
}

async fn read_each(client: &Client, paths: &[String]) -> Result<Vec<Node>, DriverError> {
    let nodes = join_all(paths.iter().map(|path| client.get_data(path))).await;
    // Only `NoNode` and `NoAuth` show whether a node exists. Any other error, such as throttling, fails the whole read.
    let is_failure = |error: &&DriverError| !matches!(error, DriverError::NoNode | DriverError::NoAuth);
    match nodes.iter().find_map(|node| node.as_ref().err().filter(is_failure)) {
        Some(error) => Err(error.clone()),
        None => Ok(nodes),
    }
}
