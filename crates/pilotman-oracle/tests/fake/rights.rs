//! Configures the fake database's settings and its user's permissions.

/// The user's permissions and the properties of the fake database.
#[derive(Debug, Clone)]
pub(crate) struct Rights {
    /// Whether the user can execute `DBMS_LOCK`.
    pub(crate) dbms_lock: bool,
    /// Whether the user can read the system views of locks, sessions and containers.
    pub(crate) views: bool,
    // Whether the user has the privilege of the same name.
    pub(crate) alter_system: bool,
    pub(crate) create_sequence: bool,
    pub(crate) alter_sequence: bool,
    pub(crate) create_session: bool,
    /// The `DATABASE_ROLE`, not a role granted to the user.
    pub(crate) role: &'static str,
    /// The `FAILOVER_TYPE` in `V$SESSION`.
    pub(crate) failover: &'static str,
    pub(crate) character_set: &'static str,
    /// The `SERVER` in `V$SESSION`: `DEDICATED`, `SHARED` or `POOLED`.
    pub(crate) server: &'static str,
    /// `INCREMENT_BY`, `MAX_VALUE`, `CYCLE_FLAG` and `ORDER_FLAG` of all sequences, as `ALL_SEQUENCES` shows them.
    pub(crate) sequence: &'static str,
    /// Whether the token sequence's name is already taken by a table.
    pub(crate) is_sequence_name_taken: bool,
    /// The user's resource limits, in this order: `CONNECT_TIME`, `IDLE_TIME`, `SESSIONS_PER_USER`, `CPU_PER_SESSION`,
    /// `LOGICAL_READS_PER_SESSION` and `COMPOSITE_LIMIT`.
    pub(crate) limits: [&'static str; 6],
}

impl Default for Rights {
    fn default() -> Self {
        Self {
            dbms_lock: true,
            views: true,
            alter_system: true,
            create_sequence: true,
            alter_sequence: true,
            create_session: true,
            role: "PRIMARY",
            failover: "NONE",
            character_set: "AL32UTF8",
            server: "DEDICATED",
            sequence: "1 9999999999999999999999999999 N Y",
            is_sequence_name_taken: false,
            limits: ["UNLIMITED"; 6],
        }
    }
}
