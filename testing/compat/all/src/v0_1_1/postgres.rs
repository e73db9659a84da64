//! What 0.1.1 added to `pilotman-postgres`.

use compat_support::{future, implements, typed};
use pilotman::postgres::tokio_postgres::{Client, Transaction};
use pilotman::postgres::{Postgres, PostgresBackend};
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::RecordStore;
use pilotman_core::{Fence, Result};

pub fn postgres() {
    let _: fn(Postgres, bool) -> Postgres = Postgres::dotnet_rw;
    let _: fn(&str) -> Result<Postgres> = Postgres::from_url;
}

pub fn postgres_ca_from(this: Postgres, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) {
    typed::<Postgres>(Postgres::ca_from(this, source));
}

pub fn postgres_client_certificate_from(
    this: Postgres,
    source: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
) {
    typed::<Postgres>(Postgres::client_certificate_from(this, source));
}

pub fn postgres_options(this: Postgres, options: impl Into<String>) {
    typed::<Postgres>(Postgres::options(this, options));
}

pub fn postgres_password_from(this: Postgres, source: impl Fn() -> Result<String> + Send + Sync + 'static) {
    typed::<Postgres>(Postgres::password_from(this, source));
}

pub fn postgres_record_table(this: Postgres, name: impl Into<String>) {
    typed::<Result<Postgres>>(Postgres::record_table(this, name));
}

pub fn postgres_server_name(this: Postgres, name: impl Into<String>) {
    typed::<Postgres>(Postgres::server_name(this, name));
}

pub fn postgres_backend() {
    implements!(PostgresBackend: RecordStore);
}

const _: UrlFormat = pilotman::postgres::URL_FORMAT;

const _: &str = pilotman::postgres::fence::ADMIT;

const _: &str = pilotman::postgres::fence::CREATE_TABLE;

const _: &str = pilotman::postgres::fence::ROW_IS_NOT_NEWER;

const _: &str = pilotman::postgres::fence::SET_ROW;

pub fn fence_admit() {
    let _ = |transaction: &Transaction<'_>, fence: &Fence| {
        future::<Result<()>>(pilotman::postgres::fence::admit(transaction, fence))
    };
}

pub fn fence_create_table() {
    let _ = |client: &Client| future::<Result<()>>(pilotman::postgres::fence::create_table(client));
}
