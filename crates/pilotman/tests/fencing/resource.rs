//! Test fixtures that store a single value in each kind of fenced resource.

use std::future::Future;

use pilotman::{Fence, Result, fence};
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;

/// A resource to which a program writes a value, with or without a fence.
pub(crate) trait Resource: Sized {
    /// Returns whether this resource is available.
    fn is_available() -> bool {
        true
    }
    /// Creates the resource with an empty value.
    async fn create() -> Self;
    /// Opens an existing resource, which another process may have created.
    async fn open(location: &str) -> Self;
    /// Returns the argument for [`Self::open`].
    fn location(&self) -> String;
    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()>;
    async fn read(&mut self) -> String;
}

/// Runs a test on this thread.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap().block_on(work)
}

#[cfg(feature = "file")]
pub(crate) struct File {
    path: std::path::PathBuf,
    /// `Some` only in the fixture that created the directory. Dropping that fixture removes the directory.
    _directory: Option<tempfile::TempDir>,
}

#[cfg(feature = "file")]
impl Resource for File {
    async fn create() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("value");
        std::fs::write(&path, "").unwrap();
        Self { path, _directory: Some(directory) }
    }

    async fn open(location: &str) -> Self {
        Self { path: location.into(), _directory: None }
    }

    fn location(&self) -> String {
        self.path.display().to_string()
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        match fence {
            Some(fence) => fence::file::write(&self.path, fence, value),
            None => {
                std::fs::write(&self.path, value).unwrap();
                Ok(())
            }
        }
    }

    async fn read(&mut self) -> String {
        std::fs::read_to_string(&self.path).unwrap()
    }
}

#[cfg(feature = "postgres")]
pub(crate) struct Postgres {
    pub(crate) client: pilotman::postgres::tokio_postgres::Client,
    port: u16,
    pub(crate) table: String,
}

#[cfg(feature = "postgres")]
impl Resource for Postgres {
    async fn create() -> Self {
        let fixture = Self::open(&format!("{}/value_{}", shared("postgres").unwrap().ports()[0], unique())).await;
        fence::postgres::create_table(&fixture.client).await.unwrap();
        let sql = format!("create table {0} (value text not null); insert into {0} values ('')", fixture.table);
        fixture.client.batch_execute(&sql).await.unwrap();
        fixture
    }

    async fn open(location: &str) -> Self {
        use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD};
        let (port, table) = location.split_once('/').unwrap();
        let port = port.parse().unwrap();
        let mut config = pilotman::postgres::tokio_postgres::Config::new();
        config.host("127.0.0.1").port(port);
        config.user(LOCKER).password(PASSWORD).dbname(DATABASE);
        let (client, connection) = config.connect(pilotman::postgres::tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        Self { client, port, table: table.to_owned() }
    }

    fn location(&self) -> String {
        format!("{}/{}", self.port, self.table)
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        let transaction = self.client.transaction().await.unwrap();
        if let Some(fence) = fence {
            fence::postgres::admit(&transaction, fence).await?;
        }
        transaction.execute(&format!("update {} set value = $1", self.table), &[&value]).await.unwrap();
        transaction.commit().await.unwrap();
        Ok(())
    }

    async fn read(&mut self) -> String {
        self.client.query_one(&format!("select value from {}", self.table), &[]).await.unwrap().get(0)
    }
}

#[cfg(feature = "redis")]
pub(crate) struct Redis {
    connection: pilotman::redis::redis::aio::MultiplexedConnection,
    url: String,
    key: String,
}

#[cfg(feature = "redis")]
impl Resource for Redis {
    async fn create() -> Self {
        let mut fixture = Self::open(&format!("{} {}", shared("redis").unwrap().url(), unique())).await;
        fixture.write(None, "").await.unwrap();
        fixture
    }

    async fn open(location: &str) -> Self {
        let (url, key) = location.split_once(' ').unwrap();
        let client = pilotman::redis::redis::Client::open(url).unwrap();
        let connection = client.get_multiplexed_async_connection().await.unwrap();
        Self { connection, url: url.to_owned(), key: key.to_owned() }
    }

    fn location(&self) -> String {
        format!("{} {}", self.url, self.key)
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        match fence {
            Some(fence) => fence::redis::set(&mut self.connection, fence, &self.key, value).await,
            None => {
                let set =
                    pilotman::redis::redis::cmd("SET").arg(&self.key).arg(value).exec_async(&mut self.connection).await;
                set.unwrap();
                Ok(())
            }
        }
    }

    async fn read(&mut self) -> String {
        pilotman::redis::redis::cmd("GET").arg(&self.key).query_async(&mut self.connection).await.unwrap()
    }
}

#[cfg(feature = "mysql")]
pub(crate) struct MySql {
    connection: pilotman::mysql::mysql_async::Conn,
    port: u16,
    table: String,
}

#[cfg(feature = "mysql")]
use pilotman::mysql::mysql_async::prelude::Queryable;

#[cfg(feature = "mysql")]
impl Resource for MySql {
    async fn create() -> Self {
        let mut fixture = Self::open(&format!("{}/value_{}", shared("mariadb").unwrap().ports()[0], unique())).await;
        fence::mysql::create_table(&mut fixture.connection).await.unwrap();
        fixture.connection.query_drop(format!("CREATE TABLE {} (value TEXT NOT NULL)", fixture.table)).await.unwrap();
        fixture.connection.query_drop(format!("INSERT INTO {} VALUES ('')", fixture.table)).await.unwrap();
        fixture
    }

    async fn open(location: &str) -> Self {
        use pilotman_testkit::servers::mysql::{DATABASE, LOCKER, PASSWORD};
        let (port, table) = location.split_once('/').unwrap();
        let port = port.parse().unwrap();
        let options = pilotman::mysql::mysql_async::OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port);
        let options = options.prefer_socket(false).user(Some(LOCKER)).pass(Some(PASSWORD)).db_name(Some(DATABASE));
        let connection = pilotman::mysql::mysql_async::Conn::new(options).await.unwrap();
        Self { connection, port, table: table.to_owned() }
    }

    fn location(&self) -> String {
        format!("{}/{}", self.port, self.table)
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        let mut transaction = self.connection.start_transaction(Default::default()).await.unwrap();
        if let Some(fence) = fence {
            fence::mysql::admit(&mut transaction, fence).await?;
        }
        transaction.exec_drop(format!("UPDATE {} SET value = ?", self.table), (value,)).await.unwrap();
        transaction.commit().await.unwrap();
        Ok(())
    }

    async fn read(&mut self) -> String {
        self.connection.query_first(format!("SELECT value FROM {}", self.table)).await.unwrap().unwrap()
    }
}

#[cfg(feature = "azure")]
pub(crate) struct Azure(pilotman::azure::azure_storage_blob::BlobClient);

#[cfg(feature = "azure")]
impl Resource for Azure {
    async fn create() -> Self {
        use pilotman::azure::{azure_core::http::Url, azure_storage_blob::BlobContainerClient};
        let azurite = shared("azurite").unwrap();
        let endpoint = pilotman_testkit::servers::azurite::endpoint_of(azurite.url()).unwrap();
        let mut url = Url::parse(&format!("{endpoint}/{}", unique())).unwrap();
        url.set_query(Some(&crate::sas::account_sas("rwdlac", std::time::Duration::from_secs(3600))));
        let container = BlobContainerClient::new(url, None, None).unwrap();
        container.create(None).await.unwrap();
        Self(container.blob_client("value"))
    }

    async fn open(location: &str) -> Self {
        let url = pilotman::azure::azure_core::http::Url::parse(location).unwrap();
        Self(pilotman::azure::azure_storage_blob::BlobClient::new(url, None, None).unwrap())
    }

    fn location(&self) -> String {
        self.0.url().to_string()
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        match fence {
            Some(fence) => fence::azure::upload(&self.0, fence, value.to_owned(), None).await,
            None => {
                self.0.upload(pilotman::azure::azure_core::Bytes::from(value.to_owned()).into(), None).await.unwrap();
                Ok(())
            }
        }
    }

    async fn read(&mut self) -> String {
        let found = self.0.download(None).await.unwrap();
        String::from_utf8(found.body.collect().await.unwrap().to_vec()).unwrap()
    }
}

/// Uses the real server in `PILOTMAN_TEST_MSSQL_URL` (`mssql://user:password@host:port/database`), because the
/// stand-in's tables have no transactions.
#[cfg(feature = "mssql")]
pub(crate) struct MsSql {
    client: pilotman::mssql::tiberius::Client<tokio_util::compat::Compat<tokio::net::TcpStream>>,
    url: String,
    table: String,
}

#[cfg(feature = "mssql")]
impl Resource for MsSql {
    fn is_available() -> bool {
        let is_set = std::env::var_os("PILOTMAN_TEST_MSSQL_URL").is_some();
        if !is_set {
            pilotman_testkit::harness::skip("needs a SQL Server in PILOTMAN_TEST_MSSQL_URL");
        }
        is_set
    }

    async fn create() -> Self {
        let url = std::env::var("PILOTMAN_TEST_MSSQL_URL").unwrap();
        let mut fixture = Self::open(&format!("{url} value_{}", unique())).await;
        fence::mssql::create_table(&mut fixture.client).await.unwrap();
        let sql =
            format!("CREATE TABLE {0} (value nvarchar(100) NOT NULL); INSERT INTO {0} VALUES (N'')", fixture.table);
        fixture.client.execute(sql, &[]).await.unwrap();
        fixture
    }

    async fn open(location: &str) -> Self {
        use pilotman::mssql::tiberius::{AuthMethod, Client, Config};
        use tokio_util::compat::TokioAsyncWriteCompatExt;
        let (url, table) = location.split_once(' ').unwrap();
        let parsed = url::Url::parse(url).unwrap();
        let decode = |text: &str| {
            let pair = format!("x={}", text.replace('+', "%2B"));
            url::form_urlencoded::parse(pair.as_bytes()).next().unwrap().1.into_owned()
        };
        let mut config = Config::new();
        config.host(parsed.host_str().unwrap());
        config.port(parsed.port().unwrap_or(1433));
        config.database(parsed.path().trim_matches('/'));
        config.authentication(AuthMethod::sql_server(decode(parsed.username()), decode(parsed.password().unwrap())));
        config.trust_cert();
        let stream = tokio::net::TcpStream::connect(config.get_addr()).await.unwrap();
        let client = Client::connect(config, stream.compat_write()).await.unwrap();
        Self { client, url: url.to_owned(), table: table.to_owned() }
    }

    fn location(&self) -> String {
        format!("{} {}", self.url, self.table)
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        self.client.begin_transaction().await.unwrap();
        if let Some(fence) = fence
            && let Err(error) = fence::mssql::admit(&mut self.client, fence).await
        {
            self.client.rollback_transaction().await.unwrap();
            return Err(error);
        }
        self.client.execute(format!("UPDATE {} SET value = @P1", self.table), &[&value]).await.unwrap();
        self.client.commit_transaction().await.unwrap();
        Ok(())
    }

    async fn read(&mut self) -> String {
        let found = self.client.simple_query(format!("SELECT value FROM {}", self.table)).await.unwrap();
        found.into_row().await.unwrap().unwrap().get::<&str, _>(0).unwrap().to_owned()
    }
}
