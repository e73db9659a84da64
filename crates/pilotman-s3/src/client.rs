//! Builds the S3 client. Its transport captures the status and the time of each response, which `object_store` hides.
//!
//! The workarounds here are for `object_store` 0.14.2.

use std::env;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, S3ConditionalPut};
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};
use object_store::{ClientOptions, Extensions, RetryConfig, StaticCredentialProvider};
use pilotman_connect::{Certificates, crypto_provider};
use pilotman_core::backend::Finding;
use pilotman_core::unstable::retry;
use pilotman_core::{Error, Result};
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use rustls::{ClientConfig, RootCertStore};

use crate::S3;
use crate::failure::CREDENTIALS_ADVICE;
use crate::options::Place;
use crate::versioning::VersionedCeph;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unused connection stays open. This spans the renewals of the default lease.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const EMPTY_FILE: &str = if cfg!(windows) { "NUL" } else { "/dev/null" };

/// Receives the status, `Date` and `Retry-After` of the response to one request. It stays empty with a user's own store.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reply(Arc<OnceLock<(u16, Option<SystemTime>, Duration)>>);

impl Reply {
    /// Returns the extensions for the request.
    pub(crate) fn extensions(&self) -> Extensions {
        let mut extensions = Extensions::new();
        extensions.insert(self.clone());
        extensions
    }

    pub(crate) fn status(&self) -> Option<u16> {
        self.0.get().map(|(status, ..)| *status)
    }

    pub(crate) fn date(&self) -> Option<SystemTime> {
        self.0.get()?.1
    }

    pub(crate) fn requested_pause(&self) -> Duration {
        self.0.get().map_or(Duration::ZERO, |(.., pause)| *pause)
    }
}

/// Combines the options with the environment, and checks them. `object_store` would panic on an invalid URL or header.
pub(crate) fn settings(bucket: &str, options: &S3) -> Result<AmazonS3Builder> {
    let is_name = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !is_name(bucket) || bucket.starts_with('.') {
        return Err(Error::misconfigured("the name of the bucket is missing or invalid")
            .with_advice("write the URL as in s3://my-bucket/prefix"));
    }
    let mut builder = AmazonS3Builder::new();
    for (name, value) in env::vars_os() {
        // Unlike `from_env`, this ignores an empty variable, and the line break at the end of a Kubernetes secret.
        if let (Some(name), Some(value)) = (name.to_str(), value.to_str().map(str::trim))
            && name.starts_with("AWS_")
            && !value.is_empty()
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            builder = builder.with_config(key, value);
        }
    }
    for (key, value) in [(Key::S3Endpoint, &options.endpoint), (Key::Region, &options.region)] {
        if let Some(value) = value {
            builder = builder.with_config(key, value);
        }
    }
    if builder.get_config_value(&Key::Region).is_some_and(|region| !is_name(&region)) {
        return Err(Error::misconfigured("the region is invalid").with_advice("write it as in eu-west-1"));
    }
    if let Some(endpoint) = endpoint(&builder)? {
        builder = builder.with_config(Key::S3Endpoint, endpoint.as_str().trim_end_matches('/'));
    }
    let key_id = options.access_key.as_ref().map(|(id, _)| id.clone());
    let headers = [key_id, builder.get_config_value(&Key::AccessKeyId), builder.get_config_value(&Key::Token)];
    if headers.iter().flatten().any(|text| !text.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(Error::misconfigured("the id of the access key or the session token has an invalid character"));
    }
    if let Some((key_id, secret_key)) = options.access_key.clone() {
        let credential = AwsCredential { key_id, secret_key, token: None };
        builder = builder.with_credentials(Arc::new(StaticCredentialProvider::new(credential)));
    }
    Ok(builder
        .with_bucket_name(bucket)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() }))
}

/// Returns the URL of the server, or `None` for Amazon's.
pub(crate) fn endpoint(settings: &AmazonS3Builder) -> Result<Option<Url>> {
    let is_valid = |url: &Url| {
        let has_login = !url.username().is_empty() || url.password().is_some();
        matches!(url.scheme(), "http" | "https") && !has_login && url.query().or(url.fragment()).is_none()
    };
    let parse = |text: String| {
        Url::parse(&text).ok().filter(is_valid).ok_or_else(|| {
            Error::misconfigured("the endpoint is invalid").with_advice("write it as in https://minio.example:9000")
        })
    };
    [Key::S3Endpoint, Key::Endpoint].iter().find_map(|key| settings.get_config_value(key)).map(parse).transpose()
}

/// Returns a warning if the user has selected a profile, which may name another account, region or endpoint.
pub(crate) fn ignored_profile(options: &S3) -> Option<Finding> {
    let has_profile = env::var_os("AWS_PROFILE").is_some_and(|profile| !profile.is_empty());
    // If the options leave nothing open, the profile is meant for the job.
    let is_complete = options.access_key.is_some() && (options.endpoint.is_some() || options.region.is_some());
    (has_profile && !is_complete && matches!(options.place, Place::Bucket(_))).then(|| {
        Finding::warning("profile", "AWS_PROFILE is ignored, because the files in ~/.aws are not read")
            .advice("export the profile's keys and region instead, or put a key and a region in the URL")
    })
}

/// Builds the client. `has_key` says whether the options contain an access key.
pub(crate) fn build(settings: &AmazonS3Builder, has_key: bool, versioned_ceph: VersionedCeph) -> Result<AmazonS3> {
    let has = |key| settings.get_config_value(&key).is_some();
    let has_key = has_key || has(Key::AccessKeyId);
    let has_role = has(Key::WebIdentityTokenFile) && has(Key::RoleArn)
        || has(Key::ContainerCredentialsRelativeUri)
        || has(Key::ContainerCredentialsFullUri);
    // `object_store` ignores this variable.
    let avoids_metadata = env::var("AWS_EC2_METADATA_DISABLED").is_ok_and(|value| value.eq_ignore_ascii_case("true"));
    if avoids_metadata && !has_key && !has_role {
        return Err(Error::misconfigured("there are no AWS credentials").with_advice(CREDENTIALS_ADVICE));
    }
    let endpoint = endpoint(settings)?;
    // Loading the system's authorities is slow, and fails in an image that has none.
    let tls = if has_key && endpoint.as_ref().is_some_and(|url| url.scheme() == "http") {
        ClientConfig::builder_with_provider(crypto_provider()?)
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::misconfigured("no TLS version is available").with_source(error))?
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth()
    } else {
        Certificates::default().https_config()?
    };
    let mut http = reqwest::Client::builder()
        .user_agent(concat!("pilotman/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .tls_backend_preconfigured(tls);
    if matches!(endpoint.as_ref().and_then(Url::host_str), Some("localhost" | "127.0.0.1" | "[::1]")) {
        http = http.no_proxy();
    }
    // The URL of a proxy may contain a password.
    let failed =
        |error: reqwest::Error| Error::misconfigured("can't create an HTTP client").with_source(error.without_url());
    let mut settings = settings.clone();
    let mut container_token = None;
    // Without a token file, `object_store` skips the container's role and takes the machine's. So it gets an empty
    // file, and the transport fills in the token.
    if !has_key && has(Key::ContainerCredentialsFullUri) && !has(Key::ContainerAuthorizationTokenFile) {
        settings = settings.with_config(Key::ContainerAuthorizationTokenFile, EMPTY_FILE);
        container_token = read_container_token()?;
    }
    let transport = Transport { http: http.build().map_err(failed)?, container_token, versioned_ceph };
    let store = settings.with_http_connector(transport).build();
    store.map_err(|error| Error::misconfigured("the AWS variables are invalid").with_source(error))
}

fn read_container_token() -> Result<Option<HeaderValue>> {
    const VARIABLE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN";
    let text = env::var_os(VARIABLE).unwrap_or_default();
    let mut token = HeaderValue::from_bytes(text.as_encoded_bytes().trim_ascii()).map_err(|_| {
        Error::misconfigured(format!("{VARIABLE} has an invalid character")).with_advice("set it to one line of text")
    })?;
    token.set_sensitive(true);
    Ok(Some(token).filter(|token| !token.is_empty()))
}

#[derive(Debug, Clone)]
struct Transport {
    http: reqwest::Client,
    container_token: Option<HeaderValue>,
    versioned_ceph: VersionedCeph,
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        // Only the request for the container's role can have an empty token.
        let headers = request.headers_mut();
        if headers.get(AUTHORIZATION).is_some_and(HeaderValue::is_empty) {
            headers.remove(AUTHORIZATION);
            headers.extend(self.container_token.clone().map(|token| (AUTHORIZATION, token)));
        }
        let reply = request.extensions().get::<Reply>().cloned();
        let response = self.http.call(request).await?;
        self.versioned_ceph.note(response.headers());
        if let Some(reply) = reply {
            let header = |name: &'static str| response.headers().get(name)?.to_str().ok();
            let parse_date = |text: &str| httpdate::parse_http_date(text).ok();
            let date = header("date").and_then(parse_date);
            let pause = retry::requested_pause(header, parse_date);
            reply.0.get_or_init(|| (response.status().as_u16(), date, pause));
        }
        Ok(response)
    }
}
