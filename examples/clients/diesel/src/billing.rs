//! Pays invoices under a table lock. Any number of threads can share a `Billing`.

use anyhow::Result;
use diesel::prelude::*;
use diesel::r2d2::{ConnectionManager, Pool};
use diesel::sql_query;
use diesel::sql_types::Integer;
use pilotman::blocking::Locks;
use pilotman_diesel::blocking::{admit, create_table, table_backend};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";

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
        let lock_pool = Pool::builder().max_size(4).build(ConnectionManager::<PgConnection>::new(url))?;
        Ok(Self { pool, locks: Locks::builder().use_backend(table_backend(lock_pool)).build()?.into() })
    }

    pub fn pay(&self, invoice: i32) -> Result<()> {
        // The lock comes first, so that a thread occupies no connection while it waits.
        let guard = self.locks.mutex(format!("invoice:{invoice}")).fenced()?.acquire()?;
        self.pool.get()?.transaction(|transaction| {
            admit(transaction, &guard.fence())?;
            let pay = sql_query("INSERT INTO example_payments VALUES ($1)").bind::<Integer, _>(invoice);
            anyhow::Ok(pay.execute(transaction)?)
        })?;
        super::pause("table")?;
        Ok(guard.finish()?)
    }
}
