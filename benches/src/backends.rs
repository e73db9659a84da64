//! For each backend: its server, its bare commands, and the other libraries.

pub(crate) mod azure;
pub(crate) mod etcd;
pub(crate) mod kubernetes;
pub(crate) mod local;
pub(crate) mod mariadb;
pub(crate) mod mongodb;
pub(crate) mod postgres;
pub(crate) mod redis;
pub(crate) mod s3;
pub(crate) mod zookeeper;

/// Returns a new body for a bare conditional write, of about the size of a lock's record.
fn record(version: u64) -> String {
    format!("{version:0200}")
}

/// Returns the bare conditional write on the lock table, whose row has `version`.
fn table_update(version: u64) -> String {
    let (next, body) = (version + 1, record(version));
    format!("UPDATE bare SET version='{next}',written={next},body='{body}' WHERE id='bare' AND version='{version}'")
}

const TABLE_INSERT: &str = "INSERT INTO bare VALUES ('bare','0',0,'')";
