//! Pays invoice 42 once, however many copies of this program run.

use anyhow::Result;
use diesel::prelude::*;
use diesel::r2d2::{ConnectionManager, Pool};
use pilotman::blocking::Locks;
use pilotman_diesel::blocking::{admit, table_backend};

fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL")?;
    let pool = Pool::new(ConnectionManager::new(&url))?;
    let lock_pool =
        Pool::builder().max_size(8).min_idle(Some(1)).build(ConnectionManager::<PgConnection>::new(&url))?;
    let locks: Locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?.into();

    let paid = pay(&pool, &locks);
    locks.close(); // also after an error
    paid
}

fn pay(pool: &Pool<ConnectionManager<PgConnection>>, locks: &Locks) -> Result<()> {
    let guard = locks.mutex("invoice:42").fenced()?.acquire()?; // before the connection
    pool.get()?.transaction(|transaction| {
        admit(transaction, &guard.fence())?; // before any read
        let pay = "INSERT INTO payments SELECT 42 WHERE NOT EXISTS (SELECT FROM payments WHERE invoice = 42)";
        diesel::sql_query(pay).execute(transaction)?;
        Ok(())
    }) // dropping the guard releases the lock
}
