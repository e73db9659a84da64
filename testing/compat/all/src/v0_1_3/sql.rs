//! The module `pilotman_session::sql`, and users' clients that implement its traits.

use std::fmt::Debug;
use std::ops::DerefMut;
use std::time::Duration;

use compat_support::{future, implements, typed};
use pilotman_core::backend::Backend;
use pilotman_core::{Error, Fence, NameRule, Result};
use pilotman_session::sql::{
    self, AdvisoryGuard, AdvisoryLock, Client, Connection, Database, Failure, Pool, Rows, Wait,
};

implements!(AdvisoryLock<'static>: Copy + Debug);
implements!(Database: Copy + Debug + Eq);
implements!(Failure: Debug);
implements!(Wait: Copy + Debug + Eq);

const LOCK: AdvisoryLock<'_> = AdvisoryLock::mutex("a", NameRule::DotNet);
const _: AdvisoryLock<'_> = AdvisoryLock::read("a", NameRule::Strict);
const _: AdvisoryLock<'_> = AdvisoryLock::write("a", NameRule::DotNet).dotnet_rw(true);
const _: [Database; 2] = [Database::Postgres, Database::MySql];

pub fn values(wait: Wait, rows: Rows, error: Error, source: impl std::error::Error + Send + Sync + 'static) {
    let (Wait::No | Wait::For(_) | Wait::Forever) = wait;
    typed::<Vec<Vec<String>>>(rows);
    typed::<[Failure; 2]>([Failure::Broken(error), Failure::broken(source)]);
}

pub fn refusal(sqlstate: String, number: Option<u16>, message: String) -> Failure {
    Failure::Refused { sqlstate, number, message }
}

pub fn in_transaction<C: Client>(transaction: &mut C, fence: &Fence) {
    future::<Result<bool>>(sql::advisory_lock_in::<C>(transaction, LOCK, Wait::For(Duration::ZERO)));
    future::<Result<()>>(sql::create_table::<C>(transaction));
    future::<Result<()>>(sql::admit::<C>(transaction, fence));
}

pub fn on_connection<C: Connection>(connection: C, guard: AdvisoryGuard<C>) {
    future::<Result<Option<AdvisoryGuard<C>>>>(sql::advisory_lock_on::<C>(connection, LOCK, Wait::No));
    typed::<&dyn Debug>(&guard);
    future::<Result<()>>(guard.finish());
}

pub fn guarded<C: Connection + DerefMut>(guard: &mut AdvisoryGuard<C>) -> &mut C::Target {
    guard
}

pub fn on_pool<P: Pool>(pool: fn() -> P, table: &str) -> (impl Backend + use<P>, Result<impl Backend + use<P>>) {
    (sql::table_backend::<P>(pool()), sql::table_backend_named::<P>(pool(), table))
}

/// Implements only the required items.
pub struct Minimal<T>(pub T);

impl<C: Client> Client for Minimal<C> {
    const DATABASE: Database = C::DATABASE;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        self.0.query(sql).await
    }
}

impl<C: Connection> Connection for Minimal<C> {
    fn discard(self) {
        self.0.discard();
    }
}

impl<P: Pool> Pool for Minimal<P> {
    type Connection = Minimal<P::Connection>;

    fn max_size(&self) -> usize {
        self.0.max_size()
    }

    async fn get(&self, timeout: Duration) -> Result<Self::Connection> {
        self.0.get(timeout).await.map(Minimal)
    }
}

/// Implements and uses the optional items too.
pub struct Forwarding<T>(pub T);

impl<C: Client> Client for Forwarding<C> {
    const DATABASE: Database = C::DATABASE;
    const MULTI_STATEMENT: bool = C::MULTI_STATEMENT;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        self.0.query(sql).await
    }

    async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.0.execute(sql).await
    }
}

impl<P: Pool> Pool for Forwarding<P> {
    type Connection = P::Connection;

    const BLOCKS: bool = P::BLOCKS;

    fn max_size(&self) -> usize {
        self.0.max_size()
    }

    async fn get(&self, timeout: Duration) -> Result<P::Connection> {
        self.0.get(timeout).await
    }
}

/// A client of the user's own, which borrows its transaction and is not `Sync`.
pub struct Borrowed<'a>(pub &'a mut std::cell::Cell<Rows>);

impl Client for Borrowed<'_> {
    const DATABASE: Database = Database::Postgres;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, _: &str) -> Result<Rows, Failure> {
        Ok(self.0.take())
    }
}
