//! The database's settings and objects, and the user's privileges. The views show them, and tests change them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::database::OraError;

/// A privilege that a test can deny.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Privilege {
    /// CREATE SESSION.
    CreateSession,
    /// EXECUTE on DBMS_LOCK.
    DbmsLock,
    /// SELECT on DBMS_LOCK_ALLOCATED, and on the views whose names start with V$ or GV$.
    Views,
    /// ALTER SYSTEM.
    AlterSystem,
    /// CREATE SEQUENCE.
    CreateSequence,
    /// ALTER on sequences.
    AlterSequence,
    /// CREATE TABLE.
    CreateTable,
    /// DELETE on tables.
    DeleteRows,
}

/// A sequence. Only `last` and `increment` affect `NEXTVAL`; `ALL_SEQUENCES` shows the rest.
#[derive(Clone, Debug)]
pub struct Sequence {
    /// The number to which `NEXTVAL` adds the increment.
    pub last: i64,
    /// `INCREMENT BY`.
    pub increment: i64,
    /// `MAXVALUE`.
    pub maximum: i128,
    /// `CYCLE`.
    pub cycles: bool,
    /// `ORDER`.
    pub is_ordered: bool,
}

/// What [`StandIn::configure`](crate::StandIn::configure) can change while the server runs.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// The privileges that the user lacks. Default: none.
    pub denied: BTreeSet<Privilege>,
    /// The `DATABASE_ROLE`. Default: `PRIMARY`.
    pub role: &'static str,
    /// The `FAILOVER_TYPE` of all sessions. Default: `NONE`.
    pub failover_type: &'static str,
    /// The `SERVER` of all sessions. Default: `DEDICATED`.
    pub server: &'static str,
    /// The result of `DBMS_UTILITY.IS_CLUSTER_DATABASE`. There is still only one instance. Default: `false`.
    pub is_cluster: bool,
    /// The `NLS_CHARACTERSET`. With `US7ASCII`, other characters in binds become `?`. Default: `AL32UTF8`.
    pub character_set: &'static str,
    /// Whether sessions start with parallel DML, as on some services of Autonomous Database. A block then can't change
    /// rows twice without ending its transaction. Default: `false`.
    pub has_parallel_dml: bool,
    /// The limits of the user's profile, by resource name. They are not enforced. The others are `UNLIMITED`.
    pub limits: BTreeMap<&'static str, u32>,
    /// How long a connection may be idle before the server closes it. Default: no limit.
    pub idle_limit: Option<Duration>,
    /// When the database was opened. Default: in 1970.
    pub open_time: SystemTime,
    /// The sequences, by `OWNER.NAME`.
    pub sequences: BTreeMap<String, Sequence>,
    /// The names that other kinds of object have taken, as `OWNER.NAME`.
    pub other_objects: BTreeSet<String>,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            denied: BTreeSet::new(),
            role: "PRIMARY",
            failover_type: "NONE",
            server: "DEDICATED",
            is_cluster: false,
            character_set: "AL32UTF8",
            has_parallel_dml: false,
            limits: BTreeMap::new(),
            idle_limit: None,
            open_time: UNIX_EPOCH,
            sequences: BTreeMap::new(),
            other_objects: BTreeSet::new(),
        }
    }
}

impl Catalog {
    pub(crate) fn allows(&self, privilege: Privilege) -> bool {
        !self.denied.contains(&privilege)
    }

    pub(crate) fn require(&self, privilege: Privilege) -> Result<(), OraError> {
        if self.allows(privilege) { Ok(()) } else { Err(OraError::new(1031, "insufficient privileges")) }
    }

    pub(crate) fn sequence(&mut self, name: &str) -> Result<&mut Sequence, OraError> {
        self.sequences.get_mut(name).ok_or_else(|| OraError::new(2289, "sequence does not exist"))
    }

    pub(crate) fn create_sequence(&mut self, name: String, sequence: Sequence) -> Result<(), OraError> {
        self.require(Privilege::CreateSequence)?;
        if self.sequences.contains_key(&name) || self.other_objects.contains(&name) {
            return Err(OraError::new(955, "name is already used by an existing object"));
        }
        self.sequences.insert(name, sequence);
        Ok(())
    }
}
