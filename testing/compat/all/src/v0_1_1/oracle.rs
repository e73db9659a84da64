//! What 0.1.1 added to `pilotman-oracle`.

use compat_support::typed;
use pilotman::oracle::Oracle;
use pilotman::oracle::fence::Connection;
use pilotman_core::address::UrlFormat;
use pilotman_core::{Fence, Result};

pub mod exports {
    pub use pilotman::oracle::oracle;
    pub use pilotman::oracle::oracledb;
}

pub fn oracle() {
    let _: fn(&str) -> Result<Oracle> = Oracle::from_url;
}

pub fn oracle_password_from(this: Oracle, source: impl Fn() -> Result<String> + Send + Sync + 'static) {
    typed::<Oracle>(Oracle::password_from(this, source));
}

const _: UrlFormat = pilotman::oracle::URL_FORMAT;

const _: &str = pilotman::oracle::fence::ADMIT;

const _: &str = pilotman::oracle::fence::CREATE_TABLE;

pub fn connections(thin: &pilotman::oracle::oracledb::Connection, odpi: &pilotman::oracle::oracle::Connection) {
    fence_create_table(thin);
    fence_create_table(odpi);
}

const _: &str = pilotman::oracle::fence::ROW_IS_NOT_NEWER;

const _: &str = pilotman::oracle::fence::SET_ROW;

pub fn fence_admit(connection: &impl Connection, fence: &Fence) {
    typed::<Result<()>>(pilotman::oracle::fence::admit(connection, fence));
}

pub fn fence_create_table(connection: &impl Connection) {
    typed::<Result<()>>(pilotman::oracle::fence::create_table(connection));
}
