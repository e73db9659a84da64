//! What 0.1.1 added to `pilotman-mysql`.

use compat_support::{future, implements, typed};
use pilotman::mysql::mysql_async::{Conn, Transaction};
use pilotman::mysql::{MySql, MySqlBackend, TlsMode};
use pilotman_core::address::UrlFormat;
use pilotman_core::backend::RecordStore;
use pilotman_core::{Fence, Result};

pub fn my_sql() {
    let _: fn(&str) -> Result<MySql> = MySql::from_url;
}

pub fn my_sql_ca_from(this: MySql, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) {
    typed::<MySql>(MySql::ca_from(this, source));
}

pub fn my_sql_client_certificate_from(
    this: MySql,
    source: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
) {
    typed::<MySql>(MySql::client_certificate_from(this, source));
}

pub fn my_sql_password_from(this: MySql, source: impl Fn() -> Result<String> + Send + Sync + 'static) {
    typed::<MySql>(MySql::password_from(this, source));
}

pub fn my_sql_record_table(this: MySql, name: impl Into<String>) {
    typed::<Result<MySql>>(MySql::record_table(this, name));
}

pub fn my_sql_backend() {
    implements!(MySqlBackend: RecordStore);
}

pub fn tls_mode() {
    let _ = |value: TlsMode| match value {
        TlsMode::VerifyCa => {}
        _ => {}
    };
}

const _: UrlFormat = pilotman::mysql::URL_FORMAT;

const _: &str = pilotman::mysql::fence::ADMIT;

const _: &str = pilotman::mysql::fence::CREATE_TABLE;

const _: &str = pilotman::mysql::fence::NEWEST;

const _: &str = pilotman::mysql::fence::ROW_IS_NOT_NEWER;

const _: &str = pilotman::mysql::fence::SET_ROW;

pub fn fence_admit() {
    let _ = |transaction: &mut Transaction<'_>, fence: &Fence| {
        future::<Result<()>>(pilotman::mysql::fence::admit(transaction, fence))
    };
}

pub fn fence_create_table() {
    let _ = |connection: &mut Conn| future::<Result<()>>(pilotman::mysql::fence::create_table(connection));
}
