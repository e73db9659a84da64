//! Locks and a fenced write on diesel and r2d2, without async.
//!
//! Set `DATABASE_URL` to a `postgres://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

use anyhow::{Context, Result};
use diesel::prelude::*;
use diesel::r2d2::{ConnectionManager, Pool};
use diesel::sql_query;
use pilotman::NameRule;
use pilotman::blocking::Locks;
use pilotman_diesel::blocking::*;

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
const PAY: &str = "INSERT INTO example_payments VALUES (42)";
/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    let pool = Pool::new(ConnectionManager::<PgConnection>::new(url))?;
    let mut connection = pool.get()?;
    sql_query(SCHEMA).execute(&mut connection)?;
    create_table(&mut connection)?;

    let locks = Locks::from(Locks::builder().use_backend(table_backend(pool.clone())).build()?);
    let guard = locks.mutex("invoice:42").fenced()?.acquire()?;
    connection.transaction(|transaction| {
        admit(transaction, &guard.fence())?;
        anyhow::Ok(sql_query(PAY).execute(transaction)?)
    })?;
    pause("table")?;
    guard.finish()?;
    locks.close();

    connection.transaction(|transaction| {
        if advisory_lock_in(transaction, INVOICE, Wait::No)? {
            sql_query(PAY).execute(transaction)?;
            pause("advisory")?;
        }
        Ok(())
    })
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
