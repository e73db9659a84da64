//! Sends multi-read requests, and finds out whether the servers support them.

use std::sync::Arc;

use futures_util::future::join;
use pilotman_core::Result;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::{Clock, Sleep};
use zookeeper_client::{Client, Error as DriverError, MultiReadResult, Stat};

use crate::connection::tcp::RETRY_PAUSE;
use crate::failure;

/// The result of reading one node.
pub(crate) type Node = Result<(Vec<u8>, Stat), DriverError>;

/// Reads the nodes with one multi-read request, which ZooKeeper 3.5 doesn't support.
pub(crate) async fn multi_read(client: &Client, paths: &[String]) -> Result<Vec<Node>, DriverError> {
    let mut reader = client.new_multi_reader();
    for path in paths {
        reader.add_get_data(path)?;
    }
    let read = reader.commit().await?;
    Ok(read
        .into_iter()
        .map(|read| match read {
            MultiReadResult::Data { data, stat } => Ok((data, stat)),
            MultiReadResult::Error { err } => Err(err),
            _ => Err(DriverError::Unimplemented),
        })
        .collect())
}

/// Checks that the chroot exists, and returns whether the servers support multi-read requests. ZooKeeper 3.5 closes the
/// connection on such a request, so this check must end before the session has holds.
pub(crate) async fn check_servers(client: &Client, clock: &Arc<dyn Clock>) -> Result<bool> {
    let paths = ["/".to_owned()];
    let (read, mut root) = join(multi_read(client, &paths), client.check_stat("/")).await;
    if read.is_err() {
        // The connection may have closed only after both replies.
        root = client.check_stat("/").await;
    }
    loop {
        match root {
            // After `NoAuth`, the node exists, and locks don't need to read it.
            Ok(Some(_)) | Err(DriverError::NoAuth) => return Ok(read.is_ok()),
            Ok(None) => return Err(failure::missing_chroot_error()),
            // Wait for the driver to reconnect, so that the caller's next request doesn't fail.
            Err(DriverError::ConnectionLoss | DriverError::Custom(_)) => Sleep::new(clock.clone(), RETRY_PAUSE).await,
            Err(error) => return Err(failure::map_request_error(error, "/").with_effect(Effect::None)),
        }
        root = client.check_stat("/").await;
    }
}
