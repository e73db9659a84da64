//! What 0.1.1 added: typed options from URLs, and fences in JSON.

use pilotman::azure::AzureBlob;
use pilotman::mssql::MsSql;
use pilotman::mysql::MySql;
use pilotman::os::OsOptions;
use pilotman::postgres::Postgres;
use pilotman::redis::{RedisNode, Redlock};
use pilotman::zookeeper::ZooKeeper;
use pilotman::{Fence, Locks, Primitive, Result};

#[test]
fn typed_options_come_from_urls() -> Result<()> {
    let builder = Locks::builder;
    for (url, typed) in [
        ("os://?names=strict", (|builder, url| Ok(builder.use_os(OsOptions::from_url(url)?))) as Typed),
        ("redis://h?prefix=a:", |builder, url| Ok(builder.use_redis(RedisNode::from_url(url)?))),
        ("redlock://a,b,c?prefix=a:", |builder, url| Ok(builder.use_redlock(Redlock::from_url(url)?))),
        ("postgres://h?names=strict", |builder, url| Ok(builder.use_postgres(Postgres::from_url(url)?))),
        ("mysql://h?prefix=a:", |builder, url| Ok(builder.use_mysql(MySql::from_url(url)?))),
        ("mssql://h?prefix=a:", |builder, url| Ok(builder.use_mssql(MsSql::from_url(url)?))),
        ("zookeeper://h?directory=/a", |builder, url| Ok(builder.use_zookeeper(ZooKeeper::from_url(url)?))),
        ("azblob://locks?emulator=true&prefix=a/", |builder, url| Ok(builder.use_azure(AzureBlob::from_url(url)?))),
    ] {
        let name = |locks: Locks| locks.physical_name("job", Primitive::Mutex);
        assert_eq!(name(typed(builder(), url)?.build()?)?, name(builder().use_url(url).build()?)?, "{url}");
    }
    Ok(())
}

type Typed = fn(pilotman::Builder, &str) -> Result<pilotman::Builder>;

#[test]
fn fence_keeps_its_json() -> Result<()> {
    let fence = Fence::new("invoice:42", "redis/mutex", 7)?.with_epoch(2);
    let json = r#"{"lock":"invoice:42","source":"redis/mutex","epoch":2,"token":7}"#;
    assert_eq!(serde_json::to_string(&fence).expect("JSON"), json);
    assert_eq!(serde_json::from_str::<Fence>(json).expect("a fence"), fence);
    Ok(())
}
