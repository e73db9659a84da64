//! Parses `s3://` URLs.

use std::sync::Arc;

use pilotman_core::address::{Address, UrlFormat, secret};
use pilotman_core::{Error, Result};

use crate::S3;

/// The forms and options of `s3://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "s3",
    schemes: &["s3"],
    forms: &[("s3://BUCKET[/PREFIX]", "Objects under `PREFIX/pilotman/` in this bucket.")],
    options: &[OPTIONS],
    parse: Address::parse,
    create: |address| Ok(Arc::new(read(address)?.into_backend()?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The URL of a server other than Amazon's.
    ENDPOINT = "endpoint", default "`AWS_ENDPOINT_URL_S3` or `AWS_ENDPOINT_URL`";
    /// The region of the bucket.
    REGION = "region", default "`AWS_REGION`, `AWS_DEFAULT_REGION` or `us-east-1`";
    /// The id of an access key.
    KEY_ID = "access-key-id", default "the environment's credentials";
    /// Its secret, or the environment variable that contains it.
    SECRET = "secret-access-key" | "secret-access-key-env";
}

impl S3 {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<S3> {
    if address.username()?.is_some() || address.password()?.is_some() || address.url.port().is_some() {
        return Err(Error::misconfigured("an s3:// URL starts with a bucket, and has no server or user")
            .with_advice("write it as in s3://bucket/prefix?endpoint=https://minio.example:9000"));
    }
    let mut s3 = S3::bucket(address.hosts()?.concat()).prefix(address.path()?);
    let query = &mut address.query;
    s3.endpoint = query.take(ENDPOINT);
    s3.region = query.take(REGION);
    match (query.take(KEY_ID), secret::take(query, SECRET, None)?) {
        (Some(id), Some(secret)) => Ok(s3.access_key(id, secret)),
        (None, None) => Ok(s3),
        _ => Err(Error::misconfigured("access-key-id and secret-access-key belong together")
            .with_advice("set both, or neither to use the environment's credentials")),
    }
}
