//! The locks of `postgres://` and `mysql://`, on the user's transaction or connection.

mod membership;
mod mysql;
mod postgres;

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, ErrorKind, LossReason, Name, NameRule, Primitive, Result, Waiver};

use crate::client::failure::unexpected_reply;
use crate::client::{Client, Connection, Database, Failure, Loan, Request};
use crate::{Wait, names};

pub use postgres::{
    ON_PRIMARY, SERVER_KIND, cockroach_error, connection_refusal, read_only_error, repeatable_read_error,
};

impl Wait {
    fn limit(self) -> Duration {
        match self {
            Self::No => Duration::ZERO,
            Self::For(limit) => limit,
            Self::Forever => Duration::MAX,
        }
    }
}

/// Names an advisory lock. **It doesn't exclude a table lock of the same name.**
///
/// It is the lock that `postgres://` or `mysql://` takes without `scope=lease`. The [`NameRule`] must be that URL's
/// `names`, by default [`NameRule::DotNet`]. If a MySQL URL has a `prefix`, start the name with it.
#[derive(Debug, Clone, Copy)]
pub struct AdvisoryLock<'a> {
    name: &'a str,
    rule: NameRule,
    primitive: Primitive,
    dotnet_rw: bool,
    allows_cluster: bool,
}

impl<'a> AdvisoryLock<'a> {
    /// Names the lock of `locks.mutex(name)`.
    pub const fn mutex(name: &'a str, rule: NameRule) -> Self {
        Self { name, rule, primitive: Primitive::Mutex, dotnet_rw: false, allows_cluster: false }
    }

    /// Names the read lock of `locks.rw_lock(name)`. Only PostgreSQL has it.
    pub const fn read(name: &'a str, rule: NameRule) -> Self {
        Self { primitive: Primitive::Read, ..Self::mutex(name, rule) }
    }

    /// Names the write lock of `locks.rw_lock(name)`. Only PostgreSQL has it.
    pub const fn write(name: &'a str, rule: NameRule) -> Self {
        Self { primitive: Primitive::Write, ..Self::mutex(name, rule) }
    }

    /// Gives a read or write lock the key of the mutex, as `rw=dotnet` does.
    #[must_use]
    pub const fn dotnet_rw(self, dotnet_rw: bool) -> Self {
        Self { dotnet_rw, ..self }
    }

    /// Accepts a setup that is otherwise refused. Only [`Waiver::Cluster`] applies: without it, the lock is
    /// `Misconfigured` on Galera, and in a MySQL replication group with several primaries.
    #[must_use]
    pub const fn allow(self, waiver: Waiver) -> Self {
        Self { allows_cluster: self.allows_cluster || matches!(waiver, Waiver::Cluster), ..self }
    }

    fn on_postgres(self) -> Result<postgres::Lock> {
        let key = names::postgres::for_lock(&Name::new(self.name)?, self.primitive, self.rule, self.dotnet_rw)?;
        Ok(postgres::Lock { key: key.decimal(), is_shared: self.primitive == Primitive::Read })
    }

    fn on_mysql(self) -> Result<mysql::Lock> {
        if self.primitive != Primitive::Mutex {
            return Err(Error::unsupported("MySQL has no advisory read or write locks")
                .with_advice("use a mutex, or a reader-writer lock of table_backend"));
        }
        let name = names::mysql::LockName::new(Name::new(self.name)?.as_str(), self.rule)?;
        Ok(mysql::Lock::new(&name, self.allows_cluster))
    }
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, until this PostgreSQL
/// transaction ends. Returns `false` if others hold it.
///
/// A rollback to an earlier savepoint also ends the lock. Only a read lock is re-entrant: otherwise, with [`Wait::No`],
/// a connection that has the lock already gets `false` too.
///
/// `wait` overrides the transaction's `lock_timeout` and `statement_timeout`, which have their old values afterwards. A
/// waiter rejoins the server's queue after `deadlock_timeout` plus a second (2 s by default), and can be overtaken
/// then.
///
/// Use *read committed*. At a higher level, the transaction sees the data from before it got the lock. So *repeatable
/// read* is refused, and *serializable* is safe only if the other holders use it too.
///
/// The call needs `SELECT` on `pg_locks`, and PL/pgSQL for a wait. Every role has both by default.
///
/// # Errors
///
/// `Misconfigured` outside a transaction, under *repeatable read*, or on CockroachDB. `Unsupported` on MySQL.
/// `InvalidName`. `Deadlock` if the server detected one, or if this connection would wait for itself. `Unavailable` if
/// the connection has failed, the transaction is aborted, or the server is a standby or read-only. The transaction
/// survives a deadlock or a cancellation of the wait. If the server has become read-only during the wait, roll the
/// transaction back, because it has the lock.
///
/// # Cancel safety
///
/// After the future is dropped, the connection waits for at most those 2 s. The transaction may get the lock
/// meanwhile, so drop it too. To continue the transaction after a timeout, use [`Wait::For`].
///
/// # Cost
///
/// One call of the client, which reads `pg_locks`, one for every 2 s of waiting, and one after a wait. Up to twice as
/// many without [`Client::MULTI_STATEMENT`]. No durable write.
pub async fn advisory_lock_in<C: Client>(transaction: &mut C, lock: AdvisoryLock<'_>, wait: Wait) -> Result<bool> {
    let locked = async {
        match C::DATABASE {
            Database::Postgres => lock.on_postgres()?.acquire_in(transaction, wait.limit()).await,
            Database::MySql => Err(Error::unsupported("MySQL has no lock that ends with a transaction")
                .with_advice("call advisory_lock_on, and begin the transaction on its guard")),
        }
    };
    locked.await.map_err(|error| error.with_lock(lock.name).with_backend(C::DATABASE.backend()))
}

/// Acquires a mutex in a PostgreSQL transaction. `key` must be one number, or two with a comma between them.
pub async fn lock_key_in(transaction: &mut impl Client, key: String, wait: Wait) -> Result<bool> {
    postgres::Lock { key, is_shared: false }.acquire_in(transaction, wait.limit()).await
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, on this connection. If others
/// hold it, the result is `None`, and the connection returns to its pool.
///
/// **The connection must keep its session**, so this is unsafe behind a pooler in transaction mode.
///
/// `wait` overrides the session's timeouts. The server measures it, so it doesn't limit the wait for a silent server.
/// On PostgreSQL, a waiter can be overtaken as in [`advisory_lock_in`].
///
/// # Errors
///
/// `InvalidName`. `Unsupported` for a read or write lock on MySQL. `Deadlock` if the server detected one, or if this
/// session has the lock already. `Unavailable` if the connection has failed or is inside a transaction, or if the
/// server is a replica or read-only. `Misconfigured` on CockroachDB. The last three kinds close the connection.
///
/// # Cancel safety
///
/// Dropping the future closes the connection.
///
/// # Cost
///
/// One call of the client, and on PostgreSQL one for every 2 s of waiting and one after a wait. Up to twice as many
/// without [`Client::MULTI_STATEMENT`]. No durable write.
pub async fn advisory_lock_on<C: Connection>(
    connection: C,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<Option<AdvisoryGuard<C>>> {
    let with_context = |error: Error| error.with_lock(lock.name).with_backend(C::DATABASE.backend());
    let (locked, loan, unlock) = match C::DATABASE {
        Database::Postgres => {
            let lock = lock.on_postgres().map_err(with_context)?;
            let mut loan = Loan::new(connection);
            (lock.acquire_on(loan.get_mut(), wait.limit()).await, loan, lock.unlock())
        }
        Database::MySql => {
            let lock = lock.on_mysql().map_err(with_context)?;
            let mut loan = Loan::new(connection);
            (lock.acquire_on(loan.get_mut(), wait.limit()).await, loan, lock.unlock())
        }
    };
    if locked.map_err(with_context)? {
        return Ok(Some(AdvisoryGuard { loan, name: lock.name.to_owned(), unlock }));
    }
    loan.return_to_pool();
    Ok(None)
}

/// An advisory lock and its connection. The guard dereferences to what the connection dereferences to.
///
/// Dropping the guard closes the connection, which ends the lock. [`finish`](Self::finish) keeps it for the pool.
///
/// Nothing watches the connection. If the server ends the session, the lock is free, and only the next query fails. So
/// do the protected work on this connection.
///
/// The session's settings stay yours. `idle_session_timeout` or `wait_timeout` ends an idle guard's lock. If your
/// machine dies, the lock stays until that timeout or the server's `tcp_keepalives_idle` ends: by default, for hours.
#[must_use = "dropping the guard ends the lock"]
pub struct AdvisoryGuard<C: Connection> {
    loan: Loan<C>,
    name: String,
    /// Yields 1 if the session had the lock.
    unlock: Request,
}

impl<C: Connection> AdvisoryGuard<C> {
    /// Releases the lock, and returns the connection to its pool. After an error, or if the future is dropped, the
    /// connection is closed instead.
    ///
    /// # Errors
    ///
    /// `Lost` if the session no longer had the lock. `Unavailable` if the connection has failed, so that the lock may
    /// have ended earlier, or if it is inside a transaction, which is then rolled back.
    pub async fn finish(self) -> Result<()> {
        let Self { mut loan, name, unlock } = self;
        // The writes of an open transaction could commit after the next holder has begun.
        let unlock = C::DATABASE.dialect().request(unlock, true);
        let error = match last_row(loan.get_mut(), unlock).await {
            Ok([was_held]) if was_held == "1" => {
                loan.return_to_pool();
                return Ok(());
            }
            Ok(_) => Error::lost(LossReason::Gone)
                .with_advice("check that no query unlocks it, and that no pooler shares the connection's session"),
            Err(failure) => failure.into_error(),
        };
        Err(error.with_lock(&name).with_backend(C::DATABASE.backend()))
    }
}

impl<C: Connection + Deref> Deref for AdvisoryGuard<C> {
    type Target = C::Target;

    fn deref(&self) -> &C::Target {
        self.loan.get()
    }
}

impl<C: Connection + DerefMut> DerefMut for AdvisoryGuard<C> {
    fn deref_mut(&mut self) -> &mut C::Target {
        self.loan.get_mut()
    }
}

impl<C: Connection> fmt::Debug for AdvisoryGuard<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdvisoryGuard").field("name", &self.name).finish_non_exhaustive()
    }
}

async fn last_row<const N: usize>(client: &mut impl Client, request: Request) -> Result<[String; N], Failure> {
    let row = request.send(client).await?.pop();
    row.and_then(|row| row.try_into().ok()).ok_or_else(|| Failure::Broken(unexpected_reply()))
}

/// Reads the outcome of an attempt. Returns `None` if others hold the lock.
fn read_attempt(outcome: &str) -> Option<Result<bool>> {
    Some(match outcome {
        "0" => return None,
        "1" => Ok(true),
        "own" => {
            Err(Error::new(ErrorKind::Deadlock, "this connection has the lock already, and would wait for itself")
                .with_advice("check that the program takes it only once, and that no pooler shares the session")
                .retryable(false))
        }
        "standby" => Err(Error::rejected("the server is a standby, whose locks don't exclude clients of the primary")
            .with_advice("use a connection to the primary")),
        "cockroach" => Err(cockroach_error()),
        "read-only" => Err(read_only_error()),
        "repeatable read" => Err(repeatable_read_error("advisory_lock_on")),
        "interrupted" => Err(Error::unavailable("the server interrupted the wait").with_advice("try again")),
        _ => Err(unexpected_reply()),
    })
}
