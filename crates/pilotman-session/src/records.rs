//! Primary keys and hex encoding for the table that stores election and job records.

use pilotman_core::Name;
use pilotman_core::backend::{ListedJob, Record, RecordKey, RecordKind};
use sha2::{Digest, Sha256};

/// How many records are read at once. The reads share a few sessions, so more would only queue.
pub const RECORD_READ_LIMIT: usize = 4;

/// Returns the key of a record: its kind and the SHA-256 of its name. The name itself might be too long for a key
/// column.
pub fn record_id(key: &RecordKey) -> String {
    let mut id = format!("{}:", key.kind.as_str());
    id.push_str(&hex::encode(Sha256::digest(key.name.as_str())));
    id
}

/// Returns the job of a row. The row's `name` begins with `prefix`, and may have been shortened or cleaned.
pub fn listed_job(id: &str, name: &str, prefix: &str, record: Record) -> ListedJob {
    let is_whole = Name::new(name).is_ok_and(|name| record_id(&RecordKey { name, kind: RecordKind::Job }) == id);
    match Name::new(name.strip_prefix(prefix).unwrap_or(name)) {
        Ok(name) if is_whole => ListedJob::WithRecord(name, record),
        name => ListedJob::Unnamed(name.map_or(id.to_owned(), |name| name.to_string()), record),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_by_name_and_kind() {
        let id = |name: &str, kind| record_id(&RecordKey { name: Name::new(name).unwrap(), kind });
        let long = "x".repeat(60_000);
        assert_eq!(id(&long, RecordKind::Job).len(), 4 + 64);
        assert_ne!(id("a", RecordKind::Job), id("a", RecordKind::Election));
        assert_ne!(id("a", RecordKind::Job), id("A", RecordKind::Job));
    }
}
