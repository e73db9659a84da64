//! Locks and a fenced write on diesel and r2d2, without async.
//!
//! Set `DATABASE_URL` to a `postgres://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

mod billing;

use anyhow::{Context, Result};
use billing::Billing;
use diesel::prelude::*;
use diesel::sql_query;
use pilotman::NameRule;
use pilotman_diesel::blocking::{AdvisoryLock, Wait, advisory_lock_in};

/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

fn main() -> Result<()> {
    let billing = Billing::connect(&std::env::var("DATABASE_URL").context("set DATABASE_URL")?)?;
    let paid = billing.pay(42);
    billing.locks.close(); // also after an error, so that no release is running when the program exits
    paid?;

    // This lock ends with the transaction, so the write needs no fence.
    billing.pool.get()?.transaction(|transaction| {
        if advisory_lock_in(transaction, INVOICE, Wait::No)? {
            sql_query(billing::PAY).bind::<diesel::sql_types::Integer, _>(42).execute(transaction)?;
            pause("advisory")?;
        }
        Ok(())
    })
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
