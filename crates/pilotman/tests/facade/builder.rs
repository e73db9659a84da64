//! Tests the ways to choose a backend without a URL.

use pilotman::{Builder, ErrorKind, Locks};

/// Tests that typed options select the same locks as their URL.
///
/// A line has the backend's feature, the builder's method, the type of its options, and a URL.
macro_rules! typed_options {
    ($($feature:literal $method:ident($options:ty): $url:literal;)*) => {$(
        #[cfg(feature = $feature)]
        #[test]
        fn $method() {
            let typed = Locks::builder().$method(<$options>::from_url($url).unwrap()).build().unwrap();
            let from_url = Locks::open($url).unwrap();
            let lock = |locks: &Locks| (locks.backend_kind(), locks.physical_name("job", pilotman::Primitive::Mutex).unwrap());
            assert_eq!(lock(&typed), lock(&from_url));
        }
    )*};
}

typed_options! {
    "azure" use_azure(pilotman::azure::AzureBlob): "azblob://locks?emulator=true&prefix=a/&locking=etag";
    "etcd" use_etcd(pilotman::etcd::Etcd): "etcd://127.0.0.1/app";
    "file" use_file(pilotman::file::FileOptions): "file:///locks?names=strict";
    "kubernetes" use_kubernetes(pilotman::kubernetes::Kubernetes): "kubernetes://shop";
    "mongodb" use_mongodb(pilotman::mongodb::MongoDb): "mongodb://127.0.0.1/shop";
    "mssql" use_mssql(pilotman::mssql::MsSql): "mssql://127.0.0.1?prefix=a:";
    "mysql" use_mysql(pilotman::mysql::MySql): "mysql://127.0.0.1?prefix=a:";
    "oracle" use_oracle(pilotman::oracle::Oracle): "oracle://app@127.0.0.1/SHOP?prefix=a:";
    "os" use_os(pilotman::os::OsOptions): "os://?names=strict";
    "postgres" use_postgres(pilotman::postgres::Postgres): "postgres://127.0.0.1?names=strict";
    "redis" use_redis(pilotman::redis::RedisNode): "redis://127.0.0.1?prefix=a:";
    "redis" use_redlock(pilotman::redis::Redlock): "redlock://127.0.0.1,127.0.0.2,127.0.0.3?prefix=a:";
    "s3" use_s3(pilotman::s3::S3): "s3://bucket/a";
    "zookeeper" use_zookeeper(pilotman::zookeeper::ZooKeeper): "zookeeper://127.0.0.1?directory=/a";
}

#[test]
fn builder_takes_exactly_one_backend() {
    let with_one = || Builder::new().use_backend(pilotman::memory::MemoryBackend::new());
    assert_eq!(with_one().build().unwrap().backend_kind(), "memory");
    assert_eq!(Builder::new().build().unwrap_err().kind(), ErrorKind::Misconfigured);
    let with_two = with_one().use_backend(pilotman::memory::MemoryBackend::new());
    assert_eq!(with_two.build().unwrap_err().kind(), ErrorKind::Misconfigured);
}

#[cfg(feature = "memory")]
#[test]
fn environment_names_the_backend() {
    if std::env::var(pilotman::BACKEND_VARIABLE).is_ok_and(|url| url == "memory://") {
        assert_eq!(Locks::from_env().unwrap().backend_kind(), "memory");
        assert_eq!(pilotman::blocking::Locks::from_env().unwrap().backend_kind(), "memory");
        assert_eq!(Locks::builder().use_env().build().unwrap().backend_kind(), "memory");
        return;
    }
    // The environment of this process belongs to all tests.
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "builder::environment_names_the_backend"]).env("PILOTMAN_BACKEND", "memory://");
    let output = child.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}
