//! Stores the records of elections and jobs on one Redis.

use pilotman_core::Result;
use pilotman_core::backend::{BoxFuture, ListedJob, NewRecord, Record, RecordKey, RecordStore, RecordVersion};

use super::backend::RedisBackend;
use crate::common::timeout::with_admin_timeout;
use crate::common::{prune, records};

impl RecordStore for RedisBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(with_admin_timeout(&self.node, records::read(&self.node, key)))
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async { prune::jobs(prune::records(&self.node).await?) })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(with_admin_timeout(&self.node, records::write(&self.node, key, record)))
    }

    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        Box::pin(records::changed(&self.node, key, seen))
    }
}
