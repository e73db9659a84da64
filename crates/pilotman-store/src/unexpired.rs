//! Reads a lock's holders from its stored text, for a client that doesn't use the store itself.

use pilotman_core::Result;
use pilotman_core::backend::Inspection;

use crate::lock_record::LockRecord;

/// Returns the name of the lock at `key`, and the holders whose leases have not ended. `written` is the time of the
/// last write, and `now` the present. Both are microseconds on the store's clock.
pub fn unexpired_holders(key: &str, body: &str, written: u64, now: u64) -> Result<Inspection> {
    let mut record = LockRecord::parse(key, body, None)?;
    record.stamp_entries(Some(written));
    let unexpired = record.holds.iter().filter(|hold| hold.age(now).is_some_and(|age| age < hold.lease()));
    let mut inspection = Inspection::default();
    inspection.holders = unexpired.map(|hold| hold.holder(now)).collect();
    inspection.physical = key.to_owned();
    inspection.name = record.name;
    Ok(inspection)
}
