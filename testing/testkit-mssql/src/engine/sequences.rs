//! Sequence objects.

use std::collections::BTreeMap;

use super::error::{denied, no_object, read_only};
use super::run::Run;
use crate::sql::ast::NewSequence;
use crate::wire::tokens::SqlError;
use crate::wire::types::Type;

#[derive(Debug, Clone)]
pub(crate) struct Sequence {
    pub(crate) object_id: i64,
    /// The data type of the values.
    pub(crate) kind: Type,
    pub(crate) start: i64,
    pub(crate) increment: i64,
    pub(crate) min_value: i64,
    pub(crate) max_value: i64,
    pub(crate) cycles: bool,
    /// The last value issued.
    pub(crate) last: Option<i64>,
}

impl Sequence {
    /// Draws `count` numbers and returns the last one, or `None` if too few are left.
    fn draw(&mut self, count: i64) -> Option<i64> {
        let first = self.last.map_or(Some(self.start), |last| last.checked_add(self.increment))?;
        let last = first.checked_add(self.increment.checked_mul(count - 1)?).filter(|last| *last <= self.max_value)?;
        Some(*self.last.insert(last))
    }
}

/// All sequences, by database, schema and name.
#[derive(Debug, Default)]
pub(crate) struct Sequences {
    by_name: BTreeMap<ObjectKey, Sequence>,
}

/// The database, schema and name of a sequence or table.
pub(super) type ObjectKey = (String, String, String);

/// Resolves a name that may be qualified.
pub(super) fn object_key(database: &str, name: &str) -> ObjectKey {
    let mut parts: Vec<&str> = name.split('.').collect();
    let unqualified = parts.pop().unwrap_or_default().to_lowercase();
    let schema = parts.pop().filter(|part| !part.is_empty()).unwrap_or("dbo").to_lowercase();
    let database = parts.pop().filter(|part| !part.is_empty()).unwrap_or(database).to_lowercase();
    (database, schema, unqualified)
}

impl Sequences {
    pub(crate) fn get(&mut self, database: &str, name: &str) -> Option<&mut Sequence> {
        self.by_name.get_mut(&object_key(database, name))
    }

    /// Creates a sequence. Returns `false` if it already exists.
    pub(crate) fn create(&mut self, database: &str, name: &str, sequence: Sequence) -> bool {
        let key = object_key(database, name);
        let is_new = !self.by_name.contains_key(&key);
        if is_new {
            self.by_name.insert(key, sequence);
        }
        is_new
    }

    /// Drops a sequence. Returns `false` if it doesn't exist.
    pub(crate) fn remove(&mut self, database: &str, name: &str) -> bool {
        self.by_name.remove(&object_key(database, name)).is_some()
    }

    pub(crate) fn in_database(&self, database: &str) -> Vec<Sequence> {
        let database = database.to_lowercase();
        let in_database = self.by_name.iter().filter(|((other, ..), _)| *other == database);
        in_database.map(|(_, sequence)| sequence.clone()).collect()
    }
}

impl Run<'_> {
    pub(super) fn create_sequence(&mut self, new: &NewSequence) -> Result<(), SqlError> {
        let name = new.name.as_str();
        let settings = self.server.settings();
        let database = self.state.database.clone();
        if !settings.permissions.create_sequence {
            let message = format!("CREATE SEQUENCE permission denied in database '{database}'.");
            return Err(SqlError::new(262, message).class(14));
        }
        if settings.read_only {
            return Err(read_only(&database));
        }
        let object_id = i64::try_from(self.server.next_id()).unwrap_or(i64::MAX) + 1_000_000;
        let NewSequence { kind, start, increment, min_value, max_value, cycles, .. } = *new;
        let sequence = Sequence { object_id, kind, start, increment, min_value, max_value, cycles, last: None };
        if self.server.sequences().create(&database, name, sequence) {
            return Ok(());
        }
        let message = format!("There is already an object named '{name}' in the database.");
        Err(SqlError::new(2714, message).state(3))
    }

    pub(super) fn alter_sequence(
        &mut self,
        name: &str,
        increment: Option<i64>,
        restart: Option<i64>,
    ) -> Result<(), SqlError> {
        let settings = self.server.settings();
        let mut sequences = self.server.sequences();
        let found = sequences.get(&self.state.database, name).filter(|_| settings.permissions.create_sequence);
        let sequence = found.ok_or_else(|| {
            let message = format!(
                "Cannot alter the sequence object '{name}', because it does not exist or you do not have permission."
            );
            SqlError::new(15151, message)
        })?;
        sequence.increment = increment.unwrap_or(sequence.increment);
        if let Some(start) = restart {
            (sequence.start, sequence.last) = (start, None);
        }
        Ok(())
    }

    pub(super) fn drop_sequence(&mut self, name: &str) -> Result<(), SqlError> {
        let database = self.state.database.clone();
        if self.server.settings().read_only {
            return Err(read_only(&database));
        }
        if self.server.sequences().remove(&database, name) {
            return Ok(());
        }
        let message = format!(
            "Cannot drop the sequence object '{name}', because it does not exist or you do not have permission."
        );
        Err(SqlError::new(3701, message).class(11))
    }

    /// Draws `count` numbers from a sequence, and returns the last one.
    pub(super) fn draw(&mut self, name: &str, count: i64) -> Result<i64, SqlError> {
        let settings = self.server.settings();
        let database = self.state.database.clone();
        let mut sequences = self.server.sequences();
        let Some(sequence) = sequences.get(&database, name) else {
            return Err(no_object(name));
        };
        if !settings.permissions.use_sequence {
            return Err(denied("UPDATE", name));
        }
        if settings.read_only {
            return Err(read_only(&database));
        }
        sequence.draw(count).ok_or_else(|| {
            let message = format!("The sequence object '{name}' has reached its minimum or maximum value.");
            SqlError::new(11728, message)
        })
    }
}
