//! What 0.1.1 added to `pilotman-mssql`.

use compat_support::{future, typed};
use futures_io::{AsyncRead, AsyncWrite};
use pilotman::mssql::MsSql;
use pilotman::mssql::tiberius::Client;
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::BoxFuture;
use pilotman_core::{Fence, Result};

pub fn ms_sql() {
    let _: fn(&str) -> Result<MsSql> = MsSql::from_url;
}

pub fn ms_sql_ca_from(this: MsSql, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) {
    typed::<MsSql>(MsSql::ca_from(this, source));
}

pub fn ms_sql_login_from(
    this: MsSql,
    source: impl Fn() -> BoxFuture<'static, Result<(String, String)>> + Send + Sync + 'static,
) {
    typed::<MsSql>(MsSql::login_from(this, source));
}

const _: UrlFormat = pilotman::mssql::URL_FORMAT;

const _: &str = pilotman::mssql::fence::ADMIT;

const _: &str = pilotman::mssql::fence::CREATE_TABLE;

const _: &str = pilotman::mssql::fence::ROW_IS_NOT_NEWER;

const _: &str = pilotman::mssql::fence::SET_ROW;

pub fn fence_admit<S>(client: &mut Client<S>, fence: &Fence)
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    future::<Result<()>>(pilotman::mssql::fence::admit::<S>(client, fence));
}

pub fn fence_create_table<S>(client: &mut Client<S>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    future::<Result<()>>(pilotman::mssql::fence::create_table::<S>(client));
}
