//! What 0.1.1 added to `pilotman-zookeeper`.

use compat_support::{implements, typed};
use pilotman::zookeeper::{AccessControl, ZooKeeper, ZooKeeperBackend};
use pilotman_core::Result;
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::RecordStore;

pub fn access_control() {
    let _: fn(&str) -> Result<Vec<AccessControl>> = AccessControl::parse_list;
}

const _: UrlFormat = pilotman::zookeeper::URL_FORMAT;

pub fn zoo_keeper() {
    let _: fn(&str) -> Result<ZooKeeper> = ZooKeeper::from_url;
}

pub fn zoo_keeper_ca_from(this: ZooKeeper, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) {
    typed::<ZooKeeper>(ZooKeeper::ca_from(this, source));
}

pub fn zoo_keeper_client_certificate_from(
    this: ZooKeeper,
    source: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
) {
    typed::<ZooKeeper>(ZooKeeper::client_certificate_from(this, source));
}

pub fn zoo_keeper_digest_with(
    this: ZooKeeper,
    user: &str,
    password: impl Fn() -> Result<String> + Send + Sync + 'static,
) {
    typed::<ZooKeeper>(ZooKeeper::digest_with(this, user, password));
}

pub fn zoo_keeper_sasl_digest_md5_with(
    this: ZooKeeper,
    user: impl Into<String>,
    password: impl Fn() -> Result<String> + Send + Sync + 'static,
) {
    typed::<ZooKeeper>(ZooKeeper::sasl_digest_md5_with(this, user, password));
}

pub fn zoo_keeper_server_name(this: ZooKeeper, name: impl Into<String>) {
    typed::<ZooKeeper>(ZooKeeper::server_name(this, name));
}

pub fn zoo_keeper_backend() {
    implements!(ZooKeeperBackend: RecordStore);
}
