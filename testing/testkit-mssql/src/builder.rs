//! Configures a server before it starts.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use crate::engine::settings::{Settings, User};
use crate::stand_in::StandIn;
use crate::{Encryption, Permissions};

/// The default login.
pub(crate) const USER: &str = "pilotman";
/// The default password. It needs no quoting in a URL or a connection string.
pub(crate) const PASSWORD: &str = "Pilotman-1";
/// The default database.
pub(crate) const DATABASE: &str = "locks";

/// Sets up a [`StandIn`].
#[derive(Debug, Clone)]
#[must_use]
pub struct Builder {
    settings: Settings,
}

impl Default for Builder {
    fn default() -> Self {
        let user = User { password: PASSWORD.to_owned(), databases: None };
        Self {
            settings: Settings {
                users: BTreeMap::from([(USER.to_owned(), user)]),
                tokens: BTreeMap::new(),
                databases: vec![DATABASE.to_owned(), "master".to_owned()],
                encryption: Encryption::Off,
                permissions: Permissions::default(),
                read_only: false,
                login_failure: None,
                route: None,
                deadlock_interval: Duration::from_millis(500),
                always_on: false,
                default_schema: "dbo",
                engine_edition: 3,
                idle_limit: None,
            },
        }
    }
}

impl Builder {
    /// Adds a login with access to `databases`, or to all databases if the list is empty.
    pub fn user(mut self, name: &str, password: &str, databases: &[&str]) -> Self {
        let databases = if databases.is_empty() { None } else { Some(databases.iter().map(|&it| it.into()).collect()) };
        self.settings.users.insert(name.to_owned(), User { password: password.to_owned(), databases });
        self
    }

    /// Adds an Entra access token for the login `name`.
    pub fn token(mut self, token: &str, name: &str) -> Self {
        self.settings.tokens.insert(token.to_owned(), name.to_owned());
        self
    }

    /// Adds a database.
    pub fn database(mut self, name: &str) -> Self {
        self.settings.databases.push(name.to_owned());
        self
    }

    /// Sets the encryption mode. Default: [`Encryption::Off`], which lets the client choose.
    pub fn encryption(mut self, encryption: Encryption) -> Self {
        self.settings.encryption = encryption;
        self
    }

    /// Sets the permissions of all logins. Default: everything is allowed.
    pub fn permissions(mut self, permissions: Permissions) -> Self {
        self.settings.permissions = permissions;
        self
    }

    /// Sets the interval of deadlock detection. Default: 500 ms. The real server checks every five seconds, and more
    /// often after a deadlock.
    pub fn deadlock_interval(mut self, interval: Duration) -> Self {
        self.settings.deadlock_interval = interval.max(Duration::from_millis(1));
        self
    }

    /// Sets whether the server claims to be in an availability group. Default: `false`.
    pub fn always_on(mut self, on: bool) -> Self {
        self.settings.always_on = on;
        self
    }

    /// Sets the result of `SCHEMA_NAME()`. A name without a schema still means an object in `dbo`. Default: `dbo`.
    pub fn default_schema(mut self, schema: &'static str) -> Self {
        self.settings.default_schema = schema;
        self
    }

    /// Sets `SERVERPROPERTY('EngineEdition')`: 3 for Enterprise (the default), 5 for Azure SQL Database.
    pub fn engine_edition(mut self, edition: i64) -> Self {
        self.settings.engine_edition = edition;
        self
    }

    /// Closes sessions that are idle for `limit`, like Azure SQL Database. Default: no limit.
    pub fn idle_limit(mut self, limit: Duration) -> Self {
        self.settings.idle_limit = Some(limit);
        self
    }

    /// Starts the server on a free port of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Fails if the port can't be bound, or the certificate or threads can't be created.
    pub fn start(self) -> io::Result<StandIn> {
        StandIn::with_settings(self.settings)
    }
}
