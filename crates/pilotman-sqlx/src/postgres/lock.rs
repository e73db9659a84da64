//! An advisory lock in the caller's transaction, under the key that a `Locks` gives its name.

use pilotman_core::{Error, Locks, Primitive, Result};
use pilotman_session::sql::Wait;
use pilotman_session::unstable::lock_key_in;
use sqlx::{Postgres, Transaction};

use crate::client::Borrowed;

/// Acquires the lock of `locks.mutex(name)` until this transaction ends. Returns `false` if others hold it. The lock
/// is not re-entrant: with [`Wait::No`], a connection that has it already gets `false` too.
///
/// `locks` only maps the name to a key, and opens no connection. It must use the transaction's database.
///
/// `wait` overrides the transaction's `lock_timeout` and `statement_timeout`, which have their old values afterwards.
///
/// Use *read committed*. At a higher level, the transaction sees the data from before it got the lock. So *repeatable
/// read* is refused, and *serializable* is safe only if the other holders use it too.
///
/// # Errors
///
/// `Misconfigured` under *repeatable read*, or if `locks` has another backend than PostgreSQL. `InvalidName`.
/// `Deadlock` if the server detected one, or if this connection already holds the lock and would wait for itself.
/// `Unavailable` if the connection has failed, the transaction is aborted, or the server is a standby or read-only. The
/// transaction survives a deadlock or a cancellation of the wait.
///
/// # Cancel safety
///
/// After the future is dropped, the connection waits for at most `deadlock_timeout` plus a second (2 s by default).
/// The transaction may get the lock meanwhile, so drop it too. To continue the transaction after a timeout, use
/// [`Wait::For`].
///
/// # Cost
///
/// One round trip, which reads `pg_locks`, one for every 2 s of waiting, and one after a wait. No durable write.
pub async fn lock_in(
    transaction: &mut Transaction<'_, Postgres>,
    locks: &Locks,
    name: &str,
    wait: Wait,
) -> Result<bool> {
    let key = key_of(locks, name).map_err(|error| error.with_lock(name))?;
    let locked = lock_key_in(&mut Borrowed::<Postgres>(transaction), key, wait).await;
    locked.map_err(|error| error.with_lock(name).with_backend("postgres"))
}

/// Returns the key as the server's functions take it: one number, or two with a comma between them.
fn key_of(locks: &Locks, name: &str) -> Result<String> {
    let kind = locks.backend_kind();
    let key = locks.physical_name(name, Primitive::Mutex)?;
    // The key becomes a part of the SQL, and any third-party backend can choose its kind.
    if kind == "postgres" && key.split(',').all(|number| number.parse::<i64>().is_ok()) {
        return Ok(key);
    }
    Err(Error::misconfigured(format!("a lock in a PostgreSQL transaction doesn't exclude locks on {kind}"))
        .with_advice("pass a Locks on the transaction's database, or use a fenced mutex and admit its fence"))
}
