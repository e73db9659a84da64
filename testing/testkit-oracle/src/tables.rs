//! Tables and transactions, at the isolation level `READ COMMITTED`.

use std::collections::{BTreeMap, HashMap};

use crate::database::{OraError, Value};
use crate::dbms_lock::Sid;

/// The values of a row, in the order of the table's columns.
pub(crate) type Values = Vec<Value>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Type {
    /// `VARCHAR2`, with its length in bytes.
    Text(usize),
    /// `NUMBER`, with its number of digits.
    Number(usize),
    Timestamp,
}

#[derive(Clone, Debug)]
pub(crate) struct TableColumn {
    pub(crate) name: String,
    pub(crate) kind: Type,
    pub(crate) allows_null: bool,
}

/// The definition of a table.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) columns: Vec<TableColumn>,
    /// The index of the primary key's only column.
    pub(crate) key: usize,
}

/// A row's values before and after a statement. `None` means that the row doesn't exist.
pub(crate) type Change = (Option<Values>, Option<Values>);

/// An uncommitted change, which also locks its row.
#[derive(Debug)]
struct Write {
    table: String,
    key: Value,
    row: Option<Values>,
}

/// What became of a statement's changes.
pub(crate) enum Applied {
    Done,
    /// Another transaction has locked one of the rows.
    Blocked,
    /// Another transaction has changed one of the rows since the statement read it.
    Outdated,
}

/// The tables, by `OWNER.NAME`, and the open transactions.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    committed: BTreeMap<String, (Layout, BTreeMap<Value, Values>)>,
    transactions: HashMap<Sid, Vec<Write>>,
}

impl Layout {
    pub(crate) fn position(&self, column: &str) -> Result<usize, OraError> {
        let position = self.columns.iter().position(|known| known.name == column);
        position.ok_or_else(|| OraError::new(904, format!("\"{column}\": invalid identifier")))
    }

    fn check(&self, row: &Values) -> Result<(), OraError> {
        for (TableColumn { name, kind, allows_null }, value) in self.columns.iter().zip(row) {
            let (code, text) = match (*kind, value) {
                (_, Value::Null) if *allows_null => continue,
                (_, Value::Null) => (1400, "cannot insert NULL into"),
                (Type::Text(bytes), Value::Text(text)) if text.len() > bytes => (12_899, "value too large for column"),
                (Type::Number(digits), Value::Number(number)) if number.unsigned_abs().to_string().len() > digits => {
                    (1438, "value larger than specified precision allowed for")
                }
                (Type::Text(_), Value::Text(_)) | (Type::Number(_) | Type::Timestamp, Value::Number(_)) => continue,
                _ => (932, "inconsistent datatypes for"),
            };
            return Err(OraError::new(code, format!("{text} \"{name}\"")));
        }
        Ok(())
    }
}

impl Tables {
    pub(crate) fn create(&mut self, name: String, layout: Layout) {
        self.committed.insert(name, (layout, BTreeMap::new()));
    }

    pub(crate) fn exists(&self, name: &str) -> bool {
        self.committed.contains_key(name)
    }

    /// Returns a table as a session sees it: the committed rows, and its own changes.
    pub(crate) fn read(&self, sid: Option<Sid>, name: &str) -> Result<(Layout, BTreeMap<Value, Values>), OraError> {
        let table = self.committed.get(name).cloned();
        let (layout, mut rows) = table.ok_or_else(|| OraError::new(942, "table or view does not exist"))?;
        let writes = sid.and_then(|sid| self.transactions.get(&sid)).into_iter().flatten();
        writes.filter(|write| write.table == name).for_each(|write| write.apply_to(&mut rows));
        Ok((layout, rows))
    }

    /// Adds all changes of a statement to a session's transaction, or none.
    pub(crate) fn apply(&mut self, sid: Sid, name: &str, changes: &[Change]) -> Result<Applied, OraError> {
        let (layout, mut rows) = self.read(Some(sid), name)?;
        let mut writes = Vec::new();
        for (old, new) in changes {
            new.iter().try_for_each(|row| layout.check(row))?;
            let Some(key) = old.as_ref().or(new.as_ref()).map(|row| row[layout.key].clone()) else { continue };
            let mut others = self.transactions.iter().filter(|(other, _)| **other != sid).flat_map(|(_, all)| all);
            if others.any(|write| write.table == name && write.key == key) {
                return Ok(Applied::Blocked);
            }
            if rows.get(&key) != old.as_ref() {
                return old.as_ref().map(|_| Applied::Outdated).ok_or(OraError::new(1, "unique constraint violated"));
            }
            let write = Write { table: name.to_owned(), key, row: new.clone() };
            write.apply_to(&mut rows);
            writes.push(write);
        }
        self.transactions.entry(sid).or_default().extend(writes);
        Ok(Applied::Done)
    }

    pub(crate) fn commit(&mut self, sid: Sid) {
        for write in self.transactions.remove(&sid).unwrap_or_default() {
            if let Some((_, rows)) = self.committed.get_mut(&write.table) {
                write.apply_to(rows);
            }
        }
    }

    /// Returns the number of a session's uncommitted changes.
    pub(crate) fn savepoint(&self, sid: Sid) -> usize {
        self.transactions.get(&sid).map_or(0, Vec::len)
    }

    /// Undoes a session's changes after a savepoint. The savepoint 0 is the start of the transaction.
    pub(crate) fn roll_back(&mut self, sid: Sid, savepoint: usize) {
        self.transactions.entry(sid).or_default().truncate(savepoint);
        self.transactions.retain(|_, writes| !writes.is_empty());
    }
}

impl Write {
    fn apply_to(&self, rows: &mut BTreeMap<Value, Values>) {
        match &self.row {
            Some(row) => rows.insert(self.key.clone(), row.clone()),
            None => rows.remove(&self.key),
        };
    }
}
