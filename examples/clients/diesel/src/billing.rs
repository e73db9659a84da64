//! Pays invoices under a table lock. Any number of threads can share a `Billing`.

use anyhow::Result;
use diesel::prelude::*;
use diesel::r2d2::{ConnectionManager, Pool};
use diesel::sql_query;
use diesel::sql_types::Integer;
use pilotman::blocking::Locks;
use pilotman_diesel::blocking::{admit, create_table, table_backend};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
/// A caller may repeat a payment whose commit it never saw, so the statement checks first.
pub const PAY: &str = "INSERT INTO example_payments SELECT $1 WHERE $1 NOT IN (SELECT invoice FROM example_payments)";

pub struct Billing {
    pub pool: Pool<ConnectionManager<PgConnection>>,
    pub locks: Locks,
}

impl Billing {
    pub fn connect(url: &str) -> Result<Self> {
        let pool = Pool::new(ConnectionManager::<PgConnection>::new(url))?;
        let mut connection = pool.get()?;
        sql_query(SCHEMA).execute(&mut connection)?;
        create_table(&mut connection)?;

        // With a pool of their own, the locks never wait behind the program's queries.
        let manager = ConnectionManager::<PgConnection>::new(url);
        let lock_pool = Pool::builder().max_size(8).min_idle(Some(1)).build(manager)?;
        Ok(Self { pool, locks: Locks::builder().use_backend(table_backend(lock_pool)).build()?.into() })
    }

    pub fn pay(&self, invoice: i32) -> Result<()> {
        // The lock comes first, so that a thread occupies no connection while it waits.
        let guard = self.locks.mutex(format!("invoice:{invoice}")).fenced()?.acquire()?;
        self.pool.get()?.transaction(|transaction| {
            admit(transaction, &guard.fence())?;
            anyhow::Ok(sql_query(PAY).bind::<Integer, _>(invoice).execute(transaction)?)
        })?;
        super::pause("table")?;
        Ok(guard.finish()?)
    }
}
