//! A Galera cluster of MariaDB servers.
//!
//! The scripts for a state transfer come only with Debian's system service. So all members begin with the same data,
//! and with the files that a cluster leaves in a power failure. Galera restores that cluster without a transfer.

use std::{io, thread};

use super::server::data_directory;
use super::{Flavour, MySql};
use crate::needs::GALERA;
use crate::wait::eventually;
use crate::{net, servers, user};

impl MySql {
    /// Starts the members of a Galera cluster.
    ///
    /// # Errors
    ///
    /// Fails if Galera is not installed, or a server doesn't start.
    ///
    /// # Panics
    ///
    /// If a member doesn't join in time.
    pub fn start_galera(size: usize) -> io::Result<Vec<Self>> {
        let library = servers::program(&GALERA)?;
        let addresses: Vec<_> = net::free_ports(size)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut members = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let mut member = Self::start(Flavour::MariaDb, &[])?;
            member.terminate()?;
            member.write_cluster_state(index, size)?;
            member.extra_args = vec![
                "--wsrep-on=ON".into(),
                "--binlog-format=ROW".into(),
                "--innodb-autoinc-lock-mode=2".into(),
                format!("--wsrep-provider={}", library.display()),
                format!("--wsrep-cluster-address=gcomm://{}", addresses.join(",")),
                format!("--wsrep-node-address={address}"),
                format!("--wsrep-provider-options=gmcast.listen_addr=tcp://{address}"),
            ];
            members.push(member);
        }

        // No member is ready until all have started.
        thread::scope(|scope| {
            let starts: Vec<_> = members.iter_mut().map(|member| scope.spawn(|| member.restart())).collect();
            starts.into_iter().try_for_each(|start| start.join().expect("a member's start has panicked"))
        })?;
        for member in &members {
            let state = || member.sql("SHOW STATUS LIKE 'wsrep_ready'");
            eventually("the member has joined", || state().is_ok_and(|state| state.contains("ON")));
        }
        Ok(members)
    }

    fn write_cluster_state(&self, index: usize, size: usize) -> io::Result<()> {
        let uuid = |index: usize| format!("{:08x}-1111-1111-1111-111111111111", index + 1);
        let data = data_directory(self.directory());
        user::write_secret(&data.join("grastate.dat"), &format!("version: 2.1\nuuid: {}\nseqno: 0\n", uuid(size)))?;

        let members: Vec<_> = (0..size).map(|member| format!("member: {} 0", uuid(member))).collect();
        let view = format!("view_id: 3 {} 1\nbootstrap: 0\n{}", uuid(0), members.join("\n"));
        user::write_secret(&data.join("gvwstate.dat"), &format!("my_uuid: {}\n#vwbeg\n{view}\n#vwend\n", uuid(index)))
    }
}
