//! Dumps and restores the data of each backend with the server's own client, so that no code under test is involved.

mod files;
mod keys;
mod objects;
mod redis;
mod sql;
mod stand_ins;

use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;
use tokio::runtime::Runtime;

pub(crate) use self::files::Directory;
pub(crate) use self::keys::{Etcd, ZooKeeper};
pub(crate) use self::objects::{Azure, Kubernetes, MongoDb, S3};
pub(crate) use self::redis::Redis;
pub(crate) use self::sql::{MySql, Postgres};
pub(crate) use self::stand_ins::{MsSql, Oracle};

/// Where a backend keeps its data: a directory, a database, a container or a prefix.
pub(crate) trait Place {
    /// Returns the backend's URL. It can change with each `restore`.
    fn url(&self) -> String;

    fn dump(&self) -> Vec<Value>;

    /// Replaces all data with the entries of a dump. To the server, they have all been written just now.
    fn restore(&mut self, entries: &[Value]);

    /// Returns how a dump shows a counter whose last token is `token`, or `None` if the server issues the tokens.
    fn counter(&self, token: u64) -> Option<String> {
        Some(token.to_string())
    }
}

pub(crate) fn with_options(url: &str, options: &str) -> String {
    format!("{url}{}{options}", if url.contains('?') { '&' } else { '?' })
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    RUNTIME.block_on(work)
}

#[track_caller]
fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

#[track_caller]
fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
