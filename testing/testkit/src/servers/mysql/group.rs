//! A replication group of MySQL servers.
//!
//! The members talk over their SQL ports, which listen only on loopback. That needs MySQL 8.0.27 or newer.

use std::io;

use super::{ADMIN, ADMIN_PASSWORD, Flavour, MySql};
use crate::wait::eventually;

const GROUP_NAME: &str = "11111111-1111-1111-1111-111111111111";

impl MySql {
    /// Starts the members of a replication group in which each member is a primary.
    ///
    /// # Errors
    ///
    /// Fails if MySQL is not installed, or a server doesn't start.
    ///
    /// # Panics
    ///
    /// If a member doesn't join in time.
    pub fn start_group(size: usize) -> io::Result<Vec<Self>> {
        let mut members: Vec<Self> = Vec::new();
        for server_id in 1..=size {
            let member = Self::start_member(server_id)?;
            member.join(members.first().unwrap_or(&member))?;
            members.push(member);
        }
        Ok(members)
    }

    fn start_member(server_id: usize) -> io::Result<Self> {
        let server_id = format!("--server-id={server_id}");
        let arguments = [
            &server_id,
            "--log-bin=binlog",
            "--gtid-mode=ON",
            "--enforce-gtid-consistency=ON",
            "--report-host=127.0.0.1",
            "--plugin-load-add=group_replication.so",
            "--group-replication-start-on-boot=OFF",
        ];
        Self::start(Flavour::MySql, &arguments)
    }

    /// Joins the group of `first`, or founds it if that is this server.
    fn join(&self, first: &Self) -> io::Result<()> {
        // Each member has created the same users by itself. The group must not take those for a conflicting history.
        self.sql("RESET BINARY LOGS AND GTIDS")?;
        let (port, seed) = (self.port(), first.port());
        for setting in [
            &format!("group_name='{GROUP_NAME}'"),
            &format!("local_address='127.0.0.1:{port}'"),
            &format!("group_seeds='127.0.0.1:{seed}'"),
            &format!("bootstrap_group={}", port == seed),
            "communication_stack='MYSQL'",
            "recovery_get_public_key=ON",
            "single_primary_mode=OFF",
        ] {
            self.sql(&format!("SET GLOBAL group_replication_{setting}"))?;
        }
        self.sql(&format!("START GROUP_REPLICATION USER='{ADMIN}', PASSWORD='{ADMIN_PASSWORD}'"))?;
        eventually("the member accepts writes", || self.sql("SELECT @@read_only").is_ok_and(|on| on.trim() == "0"));
        Ok(())
    }
}
