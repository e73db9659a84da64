//! The clusters of MySQL and MariaDB whose members share their tables, but not their `GET_LOCK` locks.
//!
//! A lone member counts too: others may join it at any time, or it may have been cut off from them.

use pilotman_core::Error;

/// The server variables that [`Cluster::configured`] reads, as a list for SQL.
pub const VARIABLES: &str = "'wsrep_on','wsrep_provider','group_replication_single_primary_mode'";

/// Succeeds only on a member of a running replication group, since MySQL 8.0.13. The group's settings and counters stay
/// after a member has left, and ordinary users may not read the list of members.
pub const GROUP_IS_RUNNING: &str = "SELECT CAST(group_replication_get_write_concurrency() AS CHAR)";

/// A kind of cluster in which several servers grant locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cluster {
    /// Galera, which is also part of Percona XtraDB Cluster.
    Galera,
    /// Group Replication with several primaries.
    Group,
}

impl Cluster {
    /// Returns the cluster that a server is set up for. A group counts only if [`GROUP_IS_RUNNING`] succeeds.
    pub fn configured<'a>(variable: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        // Some builds have `wsrep_on` set even if they run alone, without the library.
        let has_library = variable("wsrep_provider").is_some_and(|path| !["", "none"].contains(&path));
        if has_library && variable("wsrep_on") == Some("ON") {
            return Some(Self::Galera);
        }
        (variable("group_replication_single_primary_mode") == Some("OFF")).then_some(Self::Group)
    }

    /// Says why session locks are unsafe here.
    pub fn harm(self) -> &'static str {
        match self {
            Self::Galera => "this server is a member of a Galera cluster, and each member has its own session locks",
            Self::Group => {
                "this server is in a replication group with several primaries, and each has its own session locks"
            }
        }
    }

    /// Returns the error for an attempt on a member.
    pub fn refusal(self, way_out: &'static str) -> Error {
        Error::misconfigured(self.harm()).with_advice(way_out)
    }
}
